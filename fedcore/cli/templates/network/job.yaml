# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: network
spec:
  rounds: 20
  task:
    entrypoint: task:task          # the function task in task.py
    parameters:
      table: site-{index}.csv      # in this folder; remove it if each site's policy names its file
  evaluation:
    metric: roc_auc
  workers:
    replicas: 3
