# A logistic regression. See docs/tutorials/study.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: gum-regression
spec:
  study:
    title: Treatment and bleeding gums
    purpose: Estimate how treatment and the findings at enrollment relate to bleeding at the last visit.
    contact: Study office, study@example.org
  task:
    analysis: regression
    dataset: gums
    parameters:
      model: logistic
      formula: final_bleeding >= 50 ~ arm + age + bleeding + pocket_depth + plaque
  workers:
    replicas: 3
