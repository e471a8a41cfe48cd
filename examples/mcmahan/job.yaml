# The MNIST 2NN experiment of McMahan et al. 2017 (arXiv:1602.05629, Table 1): C = 0.1, E = 1, B = 10. See docs/guides/sweeps.md.
#   fedcore run examples/mcmahan --simulate --set 'spec.task.parameters.partition=shards(2)'
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: mcmahan
spec:
  rounds: 1000
  task:
    entrypoint: task:task
    parameters:
      partition: iid
      learningRate: 0.1
      dataset: full            # from FEDCORE_DATA, or downloaded by torchvision
  workload:
    epochs: 1
    policy: fixed
  evaluation:
    metric: test_accuracy
    target: 0.97
  quorum:
    percent: 100
    workersPerRound: 10
  workers:
    replicas: 101              # 100 clients, and one worker that has the test set
    evaluators: 1
