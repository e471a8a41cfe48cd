# For EKS (docs/guides/eks.md). The profile gives each worker a GPU on a spot node, and a volume for its checkpoints.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: mnist-gpu}
spec:
  profile: gpu-spot
  rounds: 20
  task: {entrypoint: "fedcore.tasks.mnist:task"}
  workers:
    replicas: 4
  quorum: {percent: 75, lossGracePeriodSeconds: 1800}     # spot capacity may be missing for a while
