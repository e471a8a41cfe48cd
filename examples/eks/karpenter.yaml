# For Karpenter 1.x, which adds GPU nodes when the workers of the profile gpu-spot need them, and removes them afterwards. Coordinators stay
# on the on-demand node group. Replace fedcore with the name of your cluster. The nodes need NVIDIA's device plugin: see docs/guides/eks.md.
apiVersion: karpenter.k8s.aws/v1
kind: EC2NodeClass
metadata:
  name: fedcore
spec:
  role: KarpenterNodeRole-fedcore
  amiSelectorTerms:
    - alias: al2023@latest                 # pin a version in production, because a new `latest` replaces the nodes
  subnetSelectorTerms:                     # the private subnets, as for the node groups
    - tags: {karpenter.sh/discovery: fedcore, kubernetes.io/role/internal-elb: "1"}
  securityGroupSelectorTerms:
    - tags: {karpenter.sh/discovery: fedcore}
  blockDeviceMappings:
    - deviceName: /dev/xvda
      ebs: {volumeType: gp3, volumeSize: 60Gi, encrypted: true, deleteOnTermination: true}     # the worker image with PyTorch is large
  userData: |                              # TCP's BBR, as on the node groups
    #!/bin/bash
    echo net.ipv4.tcp_congestion_control=bbr > /etc/sysctl.d/90-bbr.conf && sysctl --load /etc/sysctl.d/90-bbr.conf || true
---
apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
  name: fedcore-workers
spec:
  template:
    metadata:
      labels: {eks.amazonaws.com/capacityType: SPOT}     # as on managed node groups, so that the same profiles fit
    spec:
      nodeClassRef: {group: karpenter.k8s.aws, kind: EC2NodeClass, name: fedcore}
      taints:
        - {key: nvidia.com/gpu, effect: NoSchedule}
      requirements:
        - {key: kubernetes.io/arch, operator: In, values: [amd64]}
        - {key: karpenter.sh/capacity-type, operator: In, values: [spot]}
        - {key: karpenter.k8s.aws/instance-gpu-manufacturer, operator: In, values: [nvidia]}
        - {key: karpenter.k8s.aws/instance-gpu-count, operator: In, values: ["1"]}     # any type of GPU, to get spot capacity
      expireAfter: 720h
  limits: {nvidia.com/gpu: "8"}
  disruption:
    consolidationPolicy: WhenEmpty         # do not move workers to save a node, because each move wastes a round's work
    consolidateAfter: 5m
