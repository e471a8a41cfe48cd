# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: script
spec:
  rounds: 10
  task:
    script:
      path: train.py               # it also runs alone: python train.py
      args: [--site, "{index}", --epochs, "{epochs}"]
  workers:
    replicas: 3
