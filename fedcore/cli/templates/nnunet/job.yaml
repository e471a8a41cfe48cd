# Run it on this computer with `fedcore run`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: nnunet
spec:
  rounds: 10                       # one epoch each; nnU-Net's full training has 1000
  task:
    script:
      path: train.py               # it also runs alone: python train.py
      args: [--epochs, "{epochs}", --cache, "{state}"]
  evaluation:
    metric: dice                   # chooses the best model, and asks sites to share it
    everyRounds: 5                 # it predicts whole cases, which is slow
  startupDeadlineSeconds: 86400    # preprocessing can take hours
  workers:
    replicas: 3
