# The job of `python -m bench heart`. FEDCORE_DATA names the folder with the data.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: heart}
spec:
  rounds: 50
  task: {entrypoint: "bench.evaluation.heart_task:task"}
  workers: {replicas: 4}
  quorum: {percent: 100}
  workload: {policy: fixed}
  evaluation: {metric: roc_auc, baselines: true}
