# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: scikit-learn
spec:
  rounds: 5
  task:
    entrypoint: task:task          # the function task in task.py
  workload:
    epochs: 2                      # passes over a worker's data per round
  workers:
    replicas: 3
