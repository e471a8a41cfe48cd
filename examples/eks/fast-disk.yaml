# A StorageClass for the volumes of large models, with managed node groups; see docs/guides/eks.md. Each volume costs about $25 a month more.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: fedcore-fast
provisioner: ebs.csi.aws.com
parameters:
  type: gp3
  encrypted: "true"
  throughput: "750"                        # MiB/s instead of 125; the most that gp3's included 3,000 IOPS allow
volumeBindingMode: WaitForFirstConsumer
