apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: demo}
spec:
  rounds: 50
  task:
    entrypoint: fedcore.tasks.mnist:paced_task
    parameters: {epochSeconds: "5, 5, 5, 15"}  # the last worker is slow
  workers: {replicas: 4}
  quorum: {percent: 75}                        # a round needs three of the four
  workload: {policy: balanced}                 # slow workers get less work
