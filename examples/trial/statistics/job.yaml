# Table 1: the patients in each arm. See docs/tutorials/study.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: gum-statistics
spec:
  task:
    analysis: statistics
    parameters:
      by: "arm: [control, treated]"
      columns: "{age: number, bleeding: number, pocket_depth: number, plaque: number}"
  workers:
    replicas: 3
