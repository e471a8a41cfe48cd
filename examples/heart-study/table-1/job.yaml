# Table 1: the patients with and without heart disease. See docs/guides/statistics.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: heart-table-1
spec:
  task:
    analysis: statistics
    parameters:
      by: "num: {no disease: [0], disease: [1, 2, 3, 4]}"
      columns: |
        age: number
        trestbps: number
        chol: number
        thalach: number
        oldpeak: number
  workers:
    replicas: 3
