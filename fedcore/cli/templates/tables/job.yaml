# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: tables
spec:
  rounds: 25                       # at most; the strategy stops when it has converged
  task:
    entrypoint: task:task          # the function task in task.py
    disclosure: aggregate          # tells sites that its methods return only sums over all rows
  strategy:
    entrypoint: task:Newton        # the class Newton in task.py
    methods: [derivatives]         # what it may ask the workers for
  workers:
    replicas: 3
