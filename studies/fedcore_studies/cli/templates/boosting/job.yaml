# Gradient-boosted trees on the sites' tables, as a model for XGBoost.
# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: boosting
spec:
  study:
    codebook:
      variables:
        age: {label: Age, unit: years, range: [18, 110]}
        creatinine: {label: Creatinine, unit: mg/dL, range: [0, 5]}
        stays: {label: Earlier stays, range: [0, 8]}
        ward: {label: Ward, categories: [cardiology, geriatrics, medicine, oncology, surgery]}
        smoker: {label: Smoker, categories: ["no", "yes"]}
        readmitted: {label: Readmission, categories: ["no", "yes"]}
  strategy:
    parameters:
      trees: 30
      learningRate: 0.2
  task:
    analysis: boosting
    parameters:
      table: site-{index}.csv      # in this folder; remove it if each site's policy names its file
      target: readmitted
      features: age, creatinine, stays, ward, smoker
      maxDepth: 3
      validationFraction: 0.2
  evaluation:
    metric: roc_auc
    # patience: 5                  # stop after 5 trees without a better AUC
  workers:
    replicas: 3
