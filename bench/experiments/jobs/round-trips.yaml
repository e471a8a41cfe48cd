# Job of `python -m bench experiment round-trips`, which sets workers, seed, rounds, slow workers and the task.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: round-trips
spec:
  rounds: 10
  task:
    entrypoint: fedcore.tasks.mnist:task
    parameters: {images: 6000}                # half of those in the package, to save time
  workload: {policy: balanced, epochs: 2}       # gives stragglers less work, as in the paper
  quorum: {percent: 80, roundTimeoutSeconds: 600}
  workers: {replicas: 8}
  activeDeadlineSeconds: 7200
