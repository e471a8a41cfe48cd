"""``kubectl fedjob``: submit, watch and debug a FederatedJob on a cluster, and fetch its results.

`main` declares the commands. They reach the cluster through `kubectl`, and most of them work on a `snapshot` of a job and its pods.
"""
