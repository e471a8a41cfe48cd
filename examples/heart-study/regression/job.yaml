# A logistic regression over all sites' rows. See docs/guides/federation.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: heart-regression
spec:
  study:
    title: Exercise tests and heart disease
    purpose: Estimate how age, sex, chest pain and ST depression during exercise are associated with coronary artery disease.
    contact: Study office, study@example.org
    ethicsReference: EXAMPLE-001
  task:
    analysis: regression
    dataset: heart
    parameters:
      model: logistic
      formula: num > 0 ~ age + sex + I(cp == 4) + oldpeak   # chest pain of type 4 means none
  workers:
    replicas: 3
