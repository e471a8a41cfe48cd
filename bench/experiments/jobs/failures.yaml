# Job of `python -m bench experiment failures`, which sets workers, seed, quorum and kills.
#
# It uses numpy even if PyTorch is installed, because 16 to 50 processes with PyTorch would need 4 to 13 GB. With 30 epochs, a round takes
# a second or two, so that workers are killed during their training.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: failures
spec:
  rounds: 3
  task:
    entrypoint: fedcore.tasks.mnist:numpy_task
    parameters: {partition: iid}
  workload: {policy: fixed, epochs: 30}
  evaluation: {everyRounds: 0}
  quorum: {percent: 75, graceSeconds: 1, roundTimeoutSeconds: 600}
  workers: {replicas: 16, maxRestartsPerWorker: 0}   # killed workers are not restarted
  activeDeadlineSeconds: 7200
