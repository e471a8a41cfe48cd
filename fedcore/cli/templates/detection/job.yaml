# Run it on this computer with `fedcore run`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: detection
spec:
  rounds: 8
  task:
    script:
      path: train.py               # it also runs alone: python train.py
      args: [--epochs, "{epochs}"]
  evaluation:
    metric: map                    # chooses the best model; a job with sites asks them for it
  workers:
    replicas: 3
    # On a cluster, each worker gets its folder of a claim, and a GPU:
    # data: [{indexes: 0-2, claimName: images, subPath: "site-{index}", mountPath: /data}]
    # resources: {limits: {nvidia.com/gpu: 1}}
