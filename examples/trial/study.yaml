# The clinics approve this once, for the jobs in the folders beside it. See docs/tutorials/study.md.
title: Bleeding gums in pregnancy
purpose: Describe the arms of the trial, and predict bleeding at the last visit from the treatment and the findings at enrollment.
contact: Study office, study@example.org
metrics: [loss, accuracy, roc_auc, brier_score, calibration, calibration_slope, calibration_intercept]
terms:
  name: gums
  dataset: gums
  columns: [arm, age, bleeding, pocket_depth, plaque, final_bleeding]
  sites: [kentucky, minnesota, mississippi]
  validationSites: [harlem]
  kinds: [statistics, regression, code]
  comparison: true                 # a model may be compared with each clinic's own
  jobs: 10
  until: 2099-12-31                # in a real study, the last day of its ethics approval
