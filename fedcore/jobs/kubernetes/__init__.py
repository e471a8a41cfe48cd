"""Submit, watch and debug a FederatedJob on a cluster, and fetch its results.

These modules carry out the commands of ``kubectl fedjob``. They reach the cluster through
`kubectl`, and most of them work on a `snapshot` of a job and its pods.
"""
