# Image of the operator. A digest (sha256:...) takes precedence over a tag; an empty tag means the chart's appVersion.
image: {repository: fedcore-operator, tag: "", digest: "", pullPolicy: IfNotPresent}
imagePullSecrets: []               # [{name: ...}]; used for jobs too, so they must also exist in the jobs' namespaces

# Namespaces in which the operator runs jobs, with a Role in each. Empty: all namespaces, with a ClusterRole.
namespaces: []

crds:
  install: true                    # false: apply crds/ yourself. The CRDs and all jobs stay when the release is uninstalled
rbac:
  create: true
  aggregate: true                  # create the ClusterRoles NAMESPACE-RELEASE-view, -edit and -submit; the first two extend the built-in ones. They stay like the CRDs
  kueue: auto                      # a ClusterRole to read flavors and priority classes (docs/guides/queues.md). auto: unless namespaces is set; always; never
serviceAccount: {create: true, name: "", annotations: {}}

replicas: 1                        # only one replica is active; the others take over if it fails
strategy:                          # the old operator runs until the new one is ready, so a failed upgrade stops nothing
  rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 512Mi}
commonLabels: {}                   # labels of all objects of the release

# Settings of all pods of the release: the operator, the gateway and the pod of `helm test`. The pods of jobs follow their profile instead.
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []      # without a labelSelector, a constraint spreads the pods of each Deployment
priorityClassName: ""
podLabels: {}
podAnnotations: {}
podSecurityContext:                # set a field to null to remove it, for example where the cluster assigns user IDs
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: {type: RuntimeDefault}
securityContext:                   # of each container
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
extraVolumes: []
extraVolumeMounts: []              # for each container but the gateway's HAProxy
extraEnv: []                       # likewise

progress: {pollSeconds: 10}        # seconds between polls of a running coordinator
log: {level: info, format: json}
ca: {existingSecret: ""}           # Secret with ca.crt, ca.key (EC P-256) and token.key (hex). Empty: fedcore-ca, which the operator creates if it does not exist
operatorNetworkPolicy: true        # create a NetworkPolicy for the operator's own pod
# NetworkPolicy peers that answer DNS. Jobs may also query the addresses that pods have in /etc/resolv.conf, so DNS need not be a pod.
dns:
  - {namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}, podSelector: {matchLabels: {k8s-app: kube-dns}}}

# Where the pods of a job run and what they may access (docs/guides/profiles.md). A job names one in spec.profile, or gets default.
# Every other profile lists the namespaces that may use it, and inherits from default what it does not set.
profiles:
  default:
    bucket: ""                     # s3://BUCKET/PREFIX, with a folder for each namespace. Empty: each job gets a volume
    checkpointVolume:              # for a job's checkpoints and model
      size: 5Gi                    # with a bucket, the coordinator requests this much of its node's disk instead
      storageClass: ""             # empty: the cluster's default
      whenDeleted: Retain          # Delete: the claim and the model on it are deleted with their job
    stateVolume:                   # a volume for each training worker, so that a new pod goes on where the last one stopped
      enabled: true                # false: only jobs that ask for it get one
      size: ""                     # empty: scratchSize, and none in a cluster that has no StorageClass for it
      storageClass: ""             # empty: that of the coordinator's volume
    ttlSecondsAfterFinished: null  # time after its end at which a job is deleted, unless it sets its own. null: it is kept
    scratchSize: 20Gi              # size limit of emptyDir volumes, such as /tmp, unless a job asks for more ephemeral-storage; a pod that writes more is evicted
    coordinator:
      image: {repository: fedcore-coordinator, tag: "", digest: "", pullPolicy: IfNotPresent}
      resources: {requests: {cpu: 100m, memory: 256Mi}}
      nodeSelector: {}
      affinity: {}
      tolerations: []
      serviceAccountName: ""
      env: []
      template: {}                 # pod template with anything else, such as a priority class, a runtime class, annotations or volumes
      egress: []                   # NetworkPolicy rules, for example to the bucket
    workers:
      image: {repository: fedcore-worker, tag: "", digest: "", pullPolicy: IfNotPresent}   # must contain FedCore; it is added to any other image
      resources: {requests: {cpu: 100m, memory: 256Mi}}
      nodeSelector: {}
      affinity: {}
      tolerations: []
      serviceAccountName: ""
      env: []
      template: {}
      egress: []                   # in addition to the coordinator and DNS

jobs:
  # What jobs may set in pod templates. any: everything, so a user who can create a FederatedJob can run pods;
  # placement: nodes, resources and variables; none: nothing.
  templates: any
  # Names that jobs may use; * matches any characters. serviceAccounts and secrets always apply, images and claims unless templates is any.
  # variables and scripts apply unless templates is any or projects.allow is always.
  allowed: {images: ["*"], serviceAccounts: [], secrets: [], claims: [], variables: [], scripts: []}
  projects:                        # code that `kubectl fedjob submit` ships to pods (docs/guides/submit.md)
    allow: auto                    # auto: if templates is any; always; never
    index:
      url: ""                      # package index for requirements that the image lacks. Empty: such projects are refused
      secret: ""                   # Secret with its username, password and private ca.crt (each optional), in the jobs' namespaces. Whoever submits a job there can read it
      egress: []                   # egress rules that lead to it, for the pods of projects with requirements
  admissionPolicy: true            # allow the operator to create only job pods that meet the restricted pod security level, and no jobs but those of `helm test`
  # Give the volume of each model the reclaim policy Retain, so that it outlives its claim and its namespace (docs/guides/storage.md).
  # This needs a ClusterRole, which an admission policy limits. auto: unless namespaces is set; always; never: the StorageClass decides.
  retainVolumes: auto
  logFormat: text                  # of coordinators, strategies and workers: text or json
  disruptionBudget: true           # create a PodDisruptionBudget for the workers of each job
  gangScheduler: ""                # scheduler with the Coscheduling plugin, which starts a job only if its quorum fits (docs/guides/queues.md)
  networkPolicy: {enabled: true}   # create NetworkPolicies for the pods of each job

# `helm test` runs a small job in this namespace, and tries each profile there or in one that the profile lists.
# Empty: the first of `namespaces`, or else default;
# training if the release itself is in default.
test: {namespace: ""}

# One address for the sites of all jobs (docs/guides/gateway.md).
gateway:
  enabled: false
  host: ""                         # its host name, for example fl.example.org
  tlsSecret: ""                    # Secret with its certificate (tls.crt, tls.key), for example from cert-manager
  image: {repository: fedcore-gateway, tag: "", digest: "", pullPolicy: IfNotPresent}
  replicas: 1
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {memory: 1Gi}
  service: {type: LoadBalancer, annotations: {}}
  clusterDomain: cluster.local     # DNS suffix of Services
  # Each of these replaces the release's value for the gateway's pods, unless it is empty.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}

monitoring:
  # NetworkPolicy peers that may scrape the operator and the coordinators: set this to where Prometheus runs.
  from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  monitors: auto                   # PodMonitor and ServiceMonitor for the Prometheus operator. auto: if the API server has these kinds; always; never
  interval: 15s                    # scrape interval. A coordinator waits up to 45 s for its last scrape (spec.metrics.lingerSeconds of a job)
  rules: auto                      # PrometheusRule with recording rules and alerts: auto, always, never
  runbookBaseUrl: ""               # prefix for the runbook links of alerts (docs/runbooks/...), e.g. https://git.example.com/ml/fedcore/blob/main
  labels: {}                       # labels of monitors and rules, if Prometheus selects them by label, e.g. {release: kube-prometheus-stack}
  dashboards:                      # one ConfigMap for each dashboard, found by Grafana's sidecar
    enabled: true
    labels: {grafana_dashboard: "1"}
    annotations: {grafana_folder: FedCore}
