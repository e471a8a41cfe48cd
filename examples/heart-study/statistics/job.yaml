# Pooled statistics of all sites' tables. See docs/guides/federation.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: heart-statistics
spec:
  task:
    analysis: statistics
    parameters:
      columns: |                   # number, date, or a list of categories
        age: number
        trestbps: number
        chol: number
        thalach: number
        oldpeak: number
        exang: [0, 1]
  workers:
    replicas: 3
