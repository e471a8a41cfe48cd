# Handwritten digits with PyTorch: 5 workers train on random subsets of the 12,000 images in the package. Nothing is downloaded.
# fedcore run examples/mnist.yaml reaches 98 % on the 2,000 test images within a minute on 2 cores. On a cluster: kubectl apply -f.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: mnist
spec:
  rounds: 10
  task:
    entrypoint: fedcore.tasks.mnist:task
    parameters:
      learningRate: 0.05
      momentum: 0.5
      batchSize: 32
      partition: random        # or iid; or dirichlet(0.5) or shards(2), which give each worker mostly a few of the digits
  workload:
    epochs: 2
  quorum:
    percent: 75                # 4 of 5
    roundTimeoutSeconds: 120
  workers:
    replicas: 5
