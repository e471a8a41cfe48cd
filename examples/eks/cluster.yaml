# An EKS cluster for FedCore: eksctl create cluster -f examples/eks/cluster.yaml. docs/guides/eks.md explains each part.
apiVersion: eksctl.io/v1alpha5
kind: ClusterConfig
metadata:
  name: fedcore
  region: eu-west-1
  version: "1.35"
  tags:
    karpenter.sh/discovery: fedcore        # used only by Karpenter
iam:
  withOIDC: true                           # roles for service accounts: examples/eks-irsa.yaml
addonsConfig:
  autoApplyPodIdentityAssociations: true   # gives the EBS driver the role that AWS recommends
addons:
  - name: eks-pod-identity-agent
  - name: kube-proxy
  - name: coredns
  - name: vpc-cni
    configurationValues: '{"enableNetworkPolicy": "true"}'     # without it, network policies have no effect
  - name: aws-ebs-csi-driver               # volumes for checkpoints
    configurationValues: '{"defaultStorageClass": {"enabled": true}}'     # EKS has no default StorageClass otherwise
autoModeConfig: {enabled: false}
# disablePodIMDS: jobs run their users' code, which must not get the role of its node.
managedNodeGroups:
  - name: on-demand                        # operator and coordinators
    amiFamily: AmazonLinux2023
    instanceTypes: [m7i.large, m6i.large]
    minSize: 2
    maxSize: 4
    desiredCapacity: 2
    privateNetworking: true
    disablePodIMDS: true
    preBootstrapCommands: &bbr             # TCP's BBR keeps a long link busy although it loses packets; pods inherit it
      - echo net.ipv4.tcp_congestion_control=bbr > /etc/sysctl.d/90-bbr.conf && sysctl --load /etc/sysctl.d/90-bbr.conf || true
  - name: spot                             # workers without a GPU
    amiFamily: AmazonLinux2023
    instanceTypes: [m7i.xlarge, m6i.xlarge, m6a.xlarge, m5.xlarge]     # several types, so that spot capacity is more likely
    spot: true
    minSize: 0
    maxSize: 8
    desiredCapacity: 1                     # a new account's spot quota is 5 vCPUs
    volumeSize: 60
    privateNetworking: true
    disablePodIMDS: true
    preBootstrapCommands: *bbr
  - name: gpu-spot                         # workers with a GPU; empty until you scale it up
    amiFamily: AmazonLinux2023
    instanceTypes: [g5.xlarge, g4dn.xlarge]
    spot: true
    minSize: 0
    maxSize: 8
    desiredCapacity: 0
    volumeSize: 80                         # the worker image with PyTorch is large
    privateNetworking: true
    disablePodIMDS: true
    preBootstrapCommands: *bbr
    taints:
      - {key: nvidia.com/gpu, value: "true", effect: NoSchedule}
