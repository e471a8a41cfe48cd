# Federated statistics of all sites' tables. Each site needs a policy whose dataset allows these columns; see docs/guides/statistics.md.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: statistics
spec:
  task:
    analysis: statistics
    parameters:
      columns: |                      # number, date, or a list of categories
        age: number
        temperature: number
        sex: [F, M, female, male]
        admitted: date
  security:
    secureAggregation: {mode: required}  # "off" if there are only two sites
  startupDeadlineSeconds: 0           # wait as long as the sites need to approve
  workers:
    replicas: 3
