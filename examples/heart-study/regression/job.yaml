# A logistic regression over all sites' rows. See docs/guides/federation.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: heart-regression
spec:
  task:
    analysis: regression
    parameters:
      model: logistic
      formula: num > 0 ~ age + sex + I(cp == 4) + oldpeak   # chest pain of type 4 means none
  workers:
    replicas: 3
