# A PyTorch script, which each site reviews. See docs/tutorials/study.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: gum-network
spec:
  study:
    title: Predict bleeding gums with a neural network
    purpose: Find out whether a network that the clinics train together predicts better than each clinic's own.
    contact: Study office, study@example.org
    metrics: [loss, roc_auc]
  rounds: 20
  task:
    dataset: gums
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
