"""The operator's decisions, as pure functions of a job, its observed state in the cluster, and the
time.

Read `reconcile` first. It applies the steps in order, and most other modules implement one step
each.
"""
