"""Submit, follow, stop and resume a FederatedJob on a cluster, and fetch its results.

Read `backend` first. It reaches the cluster through `kubectl`, and most other modules work on a
`snapshot` of a job and its pods.
"""
