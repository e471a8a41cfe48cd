policy: ""                         # this site's hubs, datasets and limits, as `fedcore site join` writes them: --set-file policy=site.yaml (docs/guides/join.md)
keySecret: fedcore-site            # Secret with the site's key: kubectl create secret generic fedcore-site --from-file hospital-a.key
ca: ""                             # content of the policy's caFile, which is ca.pem or the hub-*.pem of `fedcore site join`: --set-file ca=FILE

# Image with FedCore and the packages that the jobs import. A digest (sha256:...) takes precedence over a tag; an empty tag means the chart's appVersion.
image: {repository: fedcore-worker, tag: "", digest: "", pullPolicy: IfNotPresent}
imagePullSecrets: []               # [{name: ...}]

data: {claimName: "", mountPath: /data}              # PersistentVolumeClaim with the data, mounted read-only
state: {claimName: "", size: 10Gi, storageClass: ""} # approvals, audit log, each study's copy of its table, models and reports. Without a claimName, the chart creates a claim, which survives uninstalling
# Datasets to add to the policy, with its fields (docs/reference/site-policy.md). A relative path starts at data.mountPath.
datasets: {}                       # {stays: {path: stays.csv, person: patient_id, minCount: 20}}
extraVolumes: []                   # further volumes of the pod, for example with more data or pretrained models
extraVolumeMounts: []

# These defaults meet the Pod Security level "restricted", at which no sandbox starts, so the site refuses code from the hub.
# To confine code, add --values sandbox-user-namespace.yaml (docs/explanation/sandbox.md). Set a field to null to remove it.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
hostUsers: true                    # false gives the pod a user namespace of its own
runtimeClassName: ""
runCodeWithoutSandbox: false       # true sets the policy's sandbox.enabled to false: approved code can then read all datasets and the site's key

gpus: 0                            # NVIDIA GPUs. With the sandbox, the policy must list them in sandbox.devices
resources:
  requests: {cpu: "1", memory: 2Gi}
env: {}                            # environment variables of the workers, for example {HTTPS_PROXY: "http://proxy.example.org:3128"}
networkPolicy: true                # deny all inbound connections, which the pod does not need
commonLabels: {}                   # of all objects, and of the pod
commonAnnotations: {}
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
