# Statistics of the tables of all sites, see docs/statistics.md. Each worker needs --data with the path of its table.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: statistics
spec:
  rounds: 1
  task:
    entrypoint: fedcore.tasks.statistics:task
  aggregation:
    algorithm: concat
  security:
    secureAggregation: {mode: "off"}  # all see the numbers of each site
  workers:
    replicas: 3
