# A small neural network, whose code each site reviews. See docs/guides/federation.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: heart-network
spec:
  study:
    title: Predict heart disease with a neural network
    purpose: Find out whether a model that the hospitals train together predicts better than each hospital's own.
    contact: Study office, study@example.org
    ethicsReference: EXAMPLE-001
    metrics: [loss, accuracy, roc_auc]   # what the sites are asked to share
  rounds: 10
  task:
    entrypoint: task:task          # the function task in task.py
    dataset: heart
  evaluation:
    baselines: true                # each site also trains alone, and compares
  workers:
    replicas: 3
