# Cox regression from a formula, without Python.
# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: cox
spec:
  study:
    codebook:
      variables:
        arm: {label: Arm, categories: [control, treatment]}   # the first is the reference
        age: {label: Age, unit: years}
        stage: {label: Stage, categories: ["1", "2", "3"]}
        days: {label: Follow-up, unit: days}
        status: {label: Death, categories: [censored, died]}   # the second is the event
  task:
    analysis: regression
    parameters:
      model: cox                   # stratified by site
      formula: Surv(days, status) ~ arm + I(age / 10) + stage
      table: site-{index}.csv      # remove this if each site names its own table
  quorum:
    percent: 100
    roundTimeoutSeconds: 60
  workers:
    replicas: 3
