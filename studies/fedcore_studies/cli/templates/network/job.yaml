# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: network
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
  rounds: 20
  task:
    entrypoint: task:task          # the function task in task.py
    parameters:
      table: site-{index}.csv      # in this folder; remove it if each site's policy names its file
  evaluation:
    metric: roc_auc
  workers:
    replicas: 3
