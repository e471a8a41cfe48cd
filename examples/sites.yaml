# Each worker reads its own data on a cluster: two hospitals have a volume claim each, and two more share one.
# Only weights, sample counts and metrics leave a worker. On one machine, `workers.data` is ignored.
# The example uses claims, because the restricted pod security level forbids NFS volumes in pods. Put the NFS server into a PersistentVolume.
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: sites
spec:
  rounds: 5
  task:
    entrypoint: fedcore.tasks.mnist:numpy_task
  quorum:
    percent: 75                # 3 of 4: a round can do without one site
    roundTimeoutSeconds: 300
  workers:
    replicas: 4
    data:
      - indexes: "0-1"
        claimName: "site-{index}"        # the claims site-0 and site-1; with a local volume, the worker runs on the volume's node
        mountPath: /data
      - indexes: "2-3"
        claimName: shared-study          # ReadOnlyMany, for example with a PersistentVolume that has nfs: {server: ..., path: ...}
        mountPath: /data
        nodeSelector:
          topology.kubernetes.io/zone: eu-west-1b
      - indexes: "3"                     # if several entries match an index, all of them apply
        resources:
          limits: {memory: 8Gi}
  coordinator:
    checkpoint:
      claimName: results                 # your own claim: it keeps the model when the job is deleted
