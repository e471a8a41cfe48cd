policy: ""                         # this site's hubs, datasets and limits, as `fedcore site join` writes them: --set-file policy=site.yaml (docs/guides/join.md)
keySecret: fedcore-site            # Secret with the site's key: kubectl create secret generic fedcore-site --from-file hospital-a.key
ca: ""                             # content of the policy's caFile, which is ca.pem or the hub-*.pem of `fedcore site join`: --set-file ca=FILE

# Image with FedCore and the packages that the jobs import. A digest (sha256:...) takes precedence over a tag; an empty tag means the chart's appVersion.
image: {repository: fedcore-worker, tag: "", digest: "", pullPolicy: IfNotPresent}
imagePullSecrets: []               # [{name: ...}]

data: {claimName: "", mountPath: /data}              # PersistentVolumeClaim with the data, mounted read-only
state: {claimName: "", size: 10Gi, storageClass: ""} # approvals, audit log, each study's copy of its table, models and reports. Without a claimName, the chart creates a claim, which survives uninstalling
runCodeWithoutSandbox: false       # this pod cannot start a sandbox, so it refuses code from the hub. True sets the policy's sandbox.enabled to false (docs/explanation/sandbox.md)
gpus: 0                            # NVIDIA GPUs
resources:
  requests: {cpu: "1", memory: 2Gi}
env: {}                            # environment variables of the workers, for example {HTTPS_PROXY: "http://proxy.example.org:3128"}
networkPolicy: true                # deny all inbound connections, which the pod does not need
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
