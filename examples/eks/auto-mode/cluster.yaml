# An EKS Auto Mode cluster for FedCore; see docs/guides/eks.md. Its built-in node pool general-purpose has the on-demand nodes.
apiVersion: eksctl.io/v1alpha5
kind: ClusterConfig
metadata:
  name: fedcore
  region: eu-west-1
  version: "1.35"
iam:
  withOIDC: true                           # roles for service accounts: examples/eks-irsa.yaml
autoModeConfig:
  enabled: true
  nodePools: [general-purpose]             # without system, whose nodes may be arm64
