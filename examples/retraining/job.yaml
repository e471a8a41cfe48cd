# The job that cronjob.yaml submits every week (docs/guides/retraining.md). Put your own task and data here.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {generateName: weekly-}          # each job gets a name such as weekly-x7k2p
spec:
  rounds: 3
  task: {entrypoint: "fedcore.tasks.mnist:numpy_task"}
  workers: {replicas: 2}
  activeDeadlineSeconds: 518400            # six days, so that a job that hangs fails before the next one is due
