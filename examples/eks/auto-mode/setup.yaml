# What an EKS Auto Mode cluster lacks for FedCore: network policies, a StorageClass, and spot nodes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: amazon-vpc-cni
  namespace: kube-system
data:
  enable-network-policy-controller: "true" # without it, network policies have no effect
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: fedcore-gp3
provisioner: ebs.csi.eks.amazonaws.com     # not the ebs.csi.aws.com of other EKS clusters
parameters: {type: gp3, encrypted: "true"}
volumeBindingMode: WaitForFirstConsumer    # create the volume in the zone of the coordinator's node
---
apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
  name: fedcore-spot
spec:
  template:
    spec:
      nodeClassRef: {group: eks.amazonaws.com, kind: NodeClass, name: default}
      requirements:
        - {key: kubernetes.io/arch, operator: In, values: [amd64]}
        - {key: karpenter.sh/capacity-type, operator: In, values: [spot]}
        - {key: eks.amazonaws.com/instance-category, operator: In, values: [c, m, r]}
  limits: {cpu: "64"}
  disruption:
    consolidationPolicy: WhenEmpty         # do not move workers to save a node, because each move wastes a round's work
    consolidateAfter: 5m
---
apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
  name: fedcore-gpu-spot
spec:
  template:
    spec:
      nodeClassRef: {group: eks.amazonaws.com, kind: NodeClass, name: default}
      taints:
        - {key: nvidia.com/gpu, effect: NoSchedule}
      requirements:
        - {key: kubernetes.io/arch, operator: In, values: [amd64]}
        - {key: karpenter.sh/capacity-type, operator: In, values: [spot]}
        - {key: eks.amazonaws.com/instance-gpu-manufacturer, operator: In, values: [nvidia]}
        - {key: eks.amazonaws.com/instance-gpu-count, operator: In, values: ["1"]}
  limits: {nvidia.com/gpu: "8"}
  disruption:
    consolidationPolicy: WhenEmpty
    consolidateAfter: 5m
