# A logistic regression over all sites' rows. See docs/sites.md.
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
  rounds: 25                       # at most; the fit stops when it has converged
  task:
    entrypoint: fedcore.models.regression:task
    dataset: heart
    parameters:
      model: logistic
      formula: num > 0 ~ age + sex + I(cp == 4) + oldpeak   # chest pain of type 4 means none
  strategy:
    entrypoint: fedcore.models.regression:strategy
    methods: [categories, column_sums, derivatives]
  workers:
    replicas: 3
