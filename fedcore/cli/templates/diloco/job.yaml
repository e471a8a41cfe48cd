# Run it on this computer with `fedcore run job.yaml`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: diloco
spec:
  rounds: 10
  task:
    script:
      path: train.py               # the inner steps; it also runs alone: python train.py
      args: [--site, "{index}", --sites, 4, --steps, "{steps}"]
  aggregation:
    weighting: equal               # a stream has no length
    serverOptimizer: nesterov      # the outer step
  workload:
    steps: 30                      # inner steps in a round; the paper takes 500
  workers:
    replicas: 4
