policy: ""                         # what this site allows: --set-file policy=site.yaml (docs/guides/federation.md). It must contain the hub's key unless hubKey is set
hub: ""                            # URL of the organizer's hub; empty: all hubs in the policy
hubKey: ""                         # public key of that hub
keySecret: fedcore-site            # Secret with the site's key: kubectl create secret generic fedcore-site --from-file hospital-a.key
ca: ""                             # certificates to trust instead of the system's: --set-file ca=FILE, such as the hub-*.pem of `fedcore site join`

# Image with FedCore and the code of the tasks. A digest (sha256:...) takes precedence over a tag; an empty tag means the chart's appVersion.
image: {repository: fedcore-worker, tag: "", digest: "", pullPolicy: IfNotPresent}
imagePullSecrets: []               # [{name: ...}]

data: {claimName: "", mountPath: /data}              # PersistentVolumeClaim with the data, mounted read-only
state: {claimName: "", size: 10Gi, storageClass: ""} # approvals, audit log, models and reports. Without a claimName, the chart creates a claim, which survives uninstalling
gpus: 0                            # NVIDIA GPUs
resources:
  requests: {cpu: "1", memory: 2Gi}
env: {}                            # environment variables of the workers, for example {HTTPS_PROXY: "http://proxy.example.org:3128"}
networkPolicy: true                # deny all inbound connections, which the pod does not need
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
