# Pooled statistics of all sites' tables. See docs/guides/federation.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: heart-statistics
spec:
  study:
    title: Describe the patients of the heart study
    purpose: Check that the hospitals' tables can be analyzed together, and describe the study population.
    contact: Study office, study@example.org
    ethicsReference: EXAMPLE-001
  task:
    analysis: statistics
    dataset: heart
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
