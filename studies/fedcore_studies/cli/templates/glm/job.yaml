# Logistic, linear or Poisson regression from a formula, without Python.
# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: glm
spec:
  study:
    codebook:
      variables:
        age: {label: Age, unit: years}
        sex: {label: Sex, categories: [female, male]}
        ward: {label: Ward, categories: [medical, geriatric, surgical]}   # the first is the reference
        stay_days: {label: Length of stay, unit: days}
        readmitted: {label: Readmission}
  task:
    analysis: regression
    parameters:
      model: logistic              # or linear, poisson
      formula: readmitted ~ I(age / 10) + sex + ward + log(stay_days)
      table: site-{index}.csv      # remove this if each site names its own table
  quorum:
    percent: 100
    roundTimeoutSeconds: 60
  workers:
    replicas: 3
