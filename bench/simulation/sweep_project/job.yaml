apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: small
spec:
  rounds: 5
  workers: {replicas: 8}
  task: {entrypoint: "task:task"}
