# The rows of the paper's table, with the hyperparameters that its authors have tuned.
FedAvg: {}
FedProx:
  spec.workload.proximalMu: 0.01
SCAFFOLD:
  spec.strategy.entrypoint: fedcore.strategy:Scaffold
FedAdagrad:
  spec.task.parameters.learningRate: 0.003162
  spec.aggregation.serverOptimizer: fedadagrad
  spec.aggregation.parameters: {learningRate: 0.316228, beta1: 0.9, tau: 1e-8}
FedAdam:
  spec.task.parameters.learningRate: 0.01
  spec.aggregation.serverOptimizer: fedadam
  spec.aggregation.parameters: {learningRate: 0.01, beta2: 0.999, tau: 1e-8}
FedYogi:
  spec.task.parameters.learningRate: 0.003162
  spec.aggregation.serverOptimizer: fedyogi
  spec.aggregation.parameters: {learningRate: 0.01, beta2: 0.999, tau: 1e-8}
