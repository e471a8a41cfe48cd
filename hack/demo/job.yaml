apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: demo}
spec:
  rounds: 50
  task:
    entrypoint: fedcore.tasks.mnist:numpy_task
    parameters: {learningRate: 0.0002, batchSize: 8}
  workers:
    replicas: 4
    resources: {limits: {cpu: 500m}}           # or nvidia.com/gpu: 1
    data:                                      # settings of single workers, such as their volumes
      - {indexes: "3", resources: {limits: {cpu: 150m}}}
  quorum: {percent: 75}                        # a round needs three of the four
  workload: {epochs: 20, policy: balanced}     # slow workers get less work
