"""Jobs that wait in a queue of Kueue.

The operator creates a Workload for all pods of a job, and no pod before Kueue has admitted it. If
Kueue evicts it, the job stops as in a suspension, returns its quota, and waits again.

Read `admission` first, which follows the Workload in the job's status. `quota` keeps the Workload
up to date, `refusals` has what FedCore does not support, and `workloads` reads Kueue's objects.
"""
