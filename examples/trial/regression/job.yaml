# A logistic regression. See docs/tutorials/study.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: gum-regression
spec:
  task:
    analysis: regression
    parameters:
      model: logistic
      formula: final_bleeding >= 50 ~ arm + age + bleeding + pocket_depth + plaque
  workers:
    replicas: 3
