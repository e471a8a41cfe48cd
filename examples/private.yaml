# Handwritten digits with differential privacy: no update reveals much about any single image (docs/guides/differential-privacy.md).
# fedcore run examples/private.yaml needs pip install '.[torch,privacy]' in this checkout.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: private
spec:
  rounds: 10
  task:
    entrypoint: fedcore.tasks.mnist:task
    parameters:
      learningRate: 0.5      # clipped gradients are small, so steps can be large
      momentum: 0.5
      batchSize: 128         # the noise is divided by the batch size
      partition: iid           # each image belongs to one worker only
  privacy:
    epsilon: 3
    delta: 1.0e-5
    clip: 1.0
    metrics:                   # sent with noise, within the same budget
      - {name: accuracy, max: 1}
      - {name: loss, max: 5}
  workload: {policy: fixed, epochs: 2}
  quorum: {percent: 100}       # a late update would waste its privacy budget
  workers:
    replicas: 5
    stateClaimTemplate:        # on a cluster: a small volume is enough for each worker's ledger
      spec:
        resources: {requests: {storage: 1Gi}}
