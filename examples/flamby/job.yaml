# FLamby's Fed-Heart-Disease. For the paper's table, with the UCI files in the folder heart:
#   FEDCORE_DATA=heart fedcore sweep examples/flamby --simulate --seeds 42-46
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: flamby
spec:
  rounds: 15
  workload: {steps: 100}
  workers: {replicas: 4}
  quorum: {percent: 100}
  task:
    entrypoint: task:task
    parameters: {learningRate: 0.001}
