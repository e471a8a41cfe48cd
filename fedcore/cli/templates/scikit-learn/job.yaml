# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: scikit-learn
spec:
  rounds: 7                        # two for the scaler, the others for the classifier
  task:
    entrypoint: task:task          # the function task in task.py
    disclosure: aggregate          # tells sites that its methods return only sums over all rows
  strategy:
    entrypoint: task:strategy      # the chain at the end of task.py
    methods: [mean, variance, train]
  workload:
    epochs: 2                      # passes over a worker's data per round
  workers:
    replicas: 3
