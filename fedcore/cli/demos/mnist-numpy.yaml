# Default job of `fedcore run` without PyTorch: handwritten digits, with a perceptron in numpy. Needs no download.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: mnist
spec:
  rounds: 10
  task:
    entrypoint: fedcore.tasks.mnist:numpy_task
  workload: {epochs: 2}
  quorum: {percent: 75, roundTimeoutSeconds: 60}
  workers: {replicas: 5}
  failurePolicy: {restartBackoffSeconds: 1}     # local processes start quickly; the default is for pods
