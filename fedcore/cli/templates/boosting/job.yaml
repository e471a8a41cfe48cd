# Gradient-boosted trees on the sites' tables, as a model for XGBoost.
# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: boosting
spec:
  strategy:
    parameters:
      trees: "30"
      learningRate: "0.2"
  task:
    analysis: boosting
    parameters:
      table: site-{index}.csv      # in this folder; remove it if each site's policy names its file
      target: readmitted
      objective: binary            # or regression, or multiclass
      features: age, creatinine, stays, ward, smoker
      categorical: ward, smoker
      maxDepth: "3"
      validationFraction: "0.2"
  evaluation:
    metric: roc_auc
    # patience: 5                  # stop after 5 trees without a better AUC
  workers:
    replicas: 3
