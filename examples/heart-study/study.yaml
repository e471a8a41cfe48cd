# The sites approve this once, for the jobs in the folders beside it. See docs/guides/federation.md.
title: Exercise tests and heart disease
purpose: Describe the patients, estimate how their exercise tests are associated with coronary artery disease, and predict it.
contact: Study office, study@example.org
ethicsReference: EXAMPLE-001
metrics: [loss, accuracy, roc_auc, brier_score, calibration, calibration_slope, calibration_intercept]
terms:
  name: heart
  dataset: heart
  columns: [age, sex, cp, trestbps, chol, thalach, exang, oldpeak, num]
  sites: [hospital-a, hospital-b, hospital-c]
  validationSites: [hospital-d]
  kinds: [statistics, regression, code]
  comparison: true                 # a model may be compared with each site's own
  jobs: 30
  until: 2099-12-31                # use the last day of your ethics approval
