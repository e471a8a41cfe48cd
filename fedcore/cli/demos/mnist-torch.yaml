# Default job of `fedcore run` with PyTorch: handwritten digits, with a small convolutional network. Needs no download.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: mnist
spec:
  rounds: 10
  task:
    entrypoint: fedcore.tasks.mnist:task
    parameters: {learningRate: 0.05, momentum: 0.5}
  workload: {epochs: 2}
  quorum: {percent: 75, roundTimeoutSeconds: 120}
  workers: {replicas: 5}
  failurePolicy: {restartBackoffSeconds: 1}     # local processes start quickly; the default is for pods
