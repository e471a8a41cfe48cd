# A PyTorch script, which each site reviews. See docs/tutorials/study.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: gum-network
spec:
  rounds: 20
  task:
    script:
      path: train.py
      args: ["{data}"]
  evaluation:
    metric: roc_auc
    baselines: true
  workload:
    policy: fixed                  # slow sites do the same work, so the result is reproducible
  workers:
    replicas: 3
