# Cox regression and Kaplan-Meier curves from a formula, without Python.
# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: cox
spec:
  task:
    analysis: regression
    parameters:
      model: cox                   # stratified by site
      formula: Surv(days, status == "died") ~ arm + I(age / 10) + C(stage)
      curves: arm                  # a Kaplan-Meier curve for each arm; its counts can show single patients
      binWidth: "30"
      maxTime: "720"
      table: site-{index}.csv      # remove this if each site names its own table
  quorum:
    percent: 100
    roundTimeoutSeconds: 60
  workers:
    replicas: 3
