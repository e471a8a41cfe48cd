# Logistic, linear or Poisson regression from a formula, without Python.
# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: glm
spec:
  task:
    analysis: regression
    parameters:
      model: logistic              # or linear, poisson
      formula: readmitted ~ I(age / 10) + sex + C(ward, ref="medical") + log(stay_days)
      table: site-{index}.csv      # remove this if each site names its own table
  quorum:
    percent: 100
    roundTimeoutSeconds: 60
  workers:
    replicas: 3
