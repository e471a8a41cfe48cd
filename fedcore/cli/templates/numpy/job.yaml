# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: numpy
spec:
  rounds: 5
  task:
    entrypoint: task:task          # the function task in task.py
    parameters:
      learningRate: 0.1
  workload:
    epochs: 1                      # passes over a worker's data per round, for example 0.5
  quorum:
    # percent: 75                  # the default: a round needs the updates of 3 of the 4 workers
    roundTimeoutSeconds: 60
  workers:
    replicas: 4
    # image: registry.example.com/my-image:1   # on a cluster: your own image, with Python and NumPy
