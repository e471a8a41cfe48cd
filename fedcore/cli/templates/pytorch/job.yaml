# Run it on this computer with `fedcore run`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: pytorch
spec:
  rounds: 10
  task:
    script:
      path: train.py               # it also runs alone: python train.py
      args: [--epochs, "{epochs}", --lr, 0.01]
  workers:
    replicas: 3
    # On a cluster, each worker gets its folder of a claim, a GPU, and your own image:
    # data: [{indexes: 0-2, claimName: images, subPath: "site-{index}", mountPath: /data}]
    # resources: {limits: {nvidia.com/gpu: 1}}
    # image: registry.example.com/my-cuda-image:1
