# Values of the chart for EKS Auto Mode (cluster.yaml and setup.yaml): coordinators run on demand, and workers on spot nodes.
# DNS runs on each node there. That needs no value, because the operator allows the name server that pods are given.
nodeSelector: {karpenter.sh/capacity-type: on-demand}     # keeps the operator and the gateway off spot nodes
test: {namespace: training}
jobs:
  allowed: {serviceAccounts: [mnist-data]}     # for examples/eks-irsa.yaml
profiles:
  default:
    checkpointVolume: {storageClass: fedcore-gp3}
    coordinator:
      nodeSelector: {karpenter.sh/capacity-type: on-demand}
    workers:
      nodeSelector: {karpenter.sh/capacity-type: spot}
      template:
        spec: {terminationGracePeriodSeconds: 110}     # within the two minutes of a spot warning
  gpu-spot:                                # one GPU for each worker
    namespaces: [training]
    stateVolume: {size: 10Gi}              # a worker that loses its node goes on from its checkpoint
    coordinator:
      resources:
        requests: {cpu: 500m, memory: 1Gi}
    workers:
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      resources:
        requests: {cpu: "2", memory: 8Gi}
        limits: {memory: 8Gi, nvidia.com/gpu: "1"}
