# A small neural network, whose code each site reviews. See docs/guides/federation.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: heart-network
spec:
  rounds: 10
  task:
    entrypoint: task:task          # the function task in task.py
  evaluation:
    baselines: true                # each site also trains alone, and compares
  workers:
    replicas: 3
