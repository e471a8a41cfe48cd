# Values of the chart for the cluster in examples/eks/cluster.yaml:
# helm install ... --values examples/eks/values.yaml --values build/images.yaml
nodeSelector: {eks.amazonaws.com/capacityType: ON_DEMAND}     # keeps the operator off spot nodes
jobs:
  allowed: {serviceAccounts: [mnist-data, checkpoints]}   # for examples/eks-irsa.yaml and examples/eks-s3.yaml
  networkPolicy: {enabled: true}   # enforced by the cluster's vpc-cni
