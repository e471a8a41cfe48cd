# For EKS with Karpenter 1.x, which adds nodes when the job's pods need them, and removes them afterwards. Each worker has a GPU on a spot
# node; the coordinator runs on an on-demand node. In the EC2NodeClass, replace fedcore with the name of your cluster. The nodes need
# NVIDIA's device plugin: see docs/eks.md.
apiVersion: karpenter.k8s.aws/v1
kind: EC2NodeClass
metadata:
  name: fedcore
spec:
  role: KarpenterNodeRole-fedcore
  amiSelectorTerms:
    - alias: al2023@latest                 # pin a version in production, because a new `latest` replaces the nodes
  subnetSelectorTerms:
    - tags: {karpenter.sh/discovery: fedcore}
  securityGroupSelectorTerms:
    - tags: {karpenter.sh/discovery: fedcore}
  blockDeviceMappings:
    - deviceName: /dev/xvda
      ebs: {volumeType: gp3, volumeSize: 60Gi, encrypted: true, deleteOnTermination: true}     # the worker image with PyTorch is large
---
apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
  name: fedcore-workers
spec:
  template:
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
---
apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
  name: fedcore-coordinators
spec:
  template:
    spec:
      nodeClassRef: {group: karpenter.k8s.aws, kind: EC2NodeClass, name: fedcore}
      requirements:
        - {key: kubernetes.io/arch, operator: In, values: [amd64]}
        - {key: karpenter.sh/capacity-type, operator: In, values: [on-demand]}
        - {key: karpenter.k8s.aws/instance-category, operator: In, values: [c, m, r]}
      expireAfter: 720h
      terminationGracePeriod: 1h           # coordinators are marked do-not-disrupt; an expired node ends after this time anyway
  limits: {cpu: "16"}
  disruption:
    consolidationPolicy: WhenEmpty
    consolidateAfter: 5m
---
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: mnist-karpenter
spec:
  rounds: 20
  task:
    entrypoint: fedcore.tasks.mnist:task
    parameters: {learningRate: "0.05", momentum: "0.5", batchSize: "32"}
  workload: {policy: aimd, epochs: 2}
  quorum: {percent: 75, roundTimeoutSeconds: 600, lossGracePeriodSeconds: 1800}
  workers:
    replicas: 4
    template:
      spec:
        nodeSelector:
          karpenter.sh/capacity-type: spot
        tolerations:
          - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
        containers:
          - name: worker
            resources:
              requests: {cpu: "2", memory: 8Gi}
              limits: {memory: 8Gi, nvidia.com/gpu: "1"}
  coordinator:
    template:
      spec:
        nodeSelector:
          karpenter.sh/capacity-type: on-demand
        containers:
          - name: coordinator
            resources:
              requests: {cpu: "1", memory: 1Gi}
              limits: {memory: 1Gi}
    checkpoint:
      volumeClaimTemplate:                 # created for the job, and kept when the job is deleted
        spec:
          storageClassName: fedcore-gp3    # from examples/eks-gpu-spot.yaml
          resources: {requests: {storage: 10Gi}}
