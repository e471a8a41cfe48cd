{{- define "fedcore.name" -}}
{{- .Release.Name | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{- define "fedcore.selector" -}}
app.kubernetes.io/name: fedcore
app.kubernetes.io/component: operator
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "fedcore.labels" -}}
{{- $labels := include "fedcore.selector" . | fromYaml -}}
{{- $_ := set $labels "app.kubernetes.io/version" .Chart.AppVersion -}}
{{- $_ := set $labels "app.kubernetes.io/managed-by" .Release.Service -}}
{{- $_ := set $labels "helm.sh/chart" (printf "%s-%s" .Chart.Name .Chart.Version) -}}
{{- merge $labels (.Values.commonLabels | default dict) | toYaml -}}
{{- end }}

{{- define "fedcore.gatewaySelector" -}}
app.kubernetes.io/name: fedcore
app.kubernetes.io/component: gateway
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "fedcore.gatewayLabels" -}}
{{- merge (include "fedcore.gatewaySelector" . | fromYaml) (include "fedcore.labels" . | fromYaml) | toYaml -}}
{{- end }}

{{- define "fedcore.serviceAccount" -}}
{{- if .Values.serviceAccount.create }}{{ .Values.serviceAccount.name | default (include "fedcore.name" .) }}{{ else }}{{ .Values.serviceAccount.name | default "default" }}{{ end -}}
{{- end }}

{{- /* The same name for every release, so that a new installation keeps the certificate authority that running jobs trust. */ -}}
{{- define "fedcore.caSecret" -}}
{{- .Values.ca.existingSecret | default "fedcore-ca" -}}
{{- end }}

{{- /* Argument: a list of the image's values and the chart's appVersion. */ -}}
{{- define "fedcore.image" -}}
{{- $image := index . 0 -}}
{{- if $image.digest }}{{ $image.repository }}@{{ $image.digest }}{{ else }}{{ $image.repository }}:{{ $image.tag | default (index . 1) }}{{ end -}}
{{- end }}

{{- /*
Fails if a profile's pod template has a field for which there is a value, or one that belongs to the operator.
Argument: a list of the path of the role's values, the name of its container, and the template.
*/ -}}
{{- define "fedcore.checkTemplate" -}}
{{- $path := index . 0 -}}
{{- $role := index . 1 -}}
{{- $template := index . 2 -}}
{{- $spec := $template.spec | default dict -}}
{{- $misplaced := keys (pick $spec "nodeSelector" "affinity" "tolerations" "serviceAccountName" "serviceAccount") -}}
{{- $reserved := keys (pick $spec "restartPolicy" "hostname" "subdomain" "schedulerName") -}}
{{- $names := concat (keys (dig "metadata" "labels" dict $template)) (keys (dig "metadata" "annotations" dict $template)) -}}
{{- range $spec.volumes }}{{ $names = append $names .name }}{{ end -}}
{{- range $names }}{{ if regexMatch "^fedcore(-|[.]dev/)" . }}{{ $reserved = append $reserved . }}{{ end }}{{ end -}}
{{- range $spec.containers -}}
{{- if eq .name $role -}}
{{- $misplaced = concat $misplaced (keys (pick . "image" "resources" "env")) -}}
{{- range .volumeMounts }}{{ if regexMatch "^/((etc|var/lib|run|srv)/fedcore|srv/fedcore-runtime)(/|$)" (clean .mountPath) }}{{ $reserved = append $reserved .mountPath }}{{ end }}{{ end -}}
{{- else if not .image -}}
{{- fail (printf "%s.template: the container %s has no image; FedCore's own is called %s" $path .name $role) -}}
{{- end -}}
{{- end -}}
{{- with $misplaced }}{{ fail (printf "%s.template: set %s in %s instead" $path (join ", " (sortAlpha .)) $path) }}{{ end -}}
{{- with $reserved }}{{ fail (printf "%s.template: remove %s, which the operator reserves" $path (join ", " (sortAlpha .))) }}{{ end -}}
{{- end }}

{{- /* The profiles as JSON, with each image as a reference and a pull policy. */ -}}
{{- define "fedcore.profiles" -}}
{{- $profiles := deepCopy .Values.profiles -}}
{{- range $name, $profile := $profiles -}}
{{- if and (eq $name "default") (hasKey $profile "namespaces") -}}
{{- fail "profiles.default.namespaces: this profile is for all namespaces, because the others inherit from it; restrict another profile" -}}
{{- else if and (ne $name "default") (not $profile.namespaces) -}}
{{- fail (printf "profiles.%s.namespaces: list the namespaces that may use this profile, or [\"*\"] for all" $name) -}}
{{- end -}}
{{- range $part, $role := pick $profile "coordinator" "workers" -}}
{{- include "fedcore.checkTemplate" (list (printf "profiles.%s.%s" $name $part) (trimSuffix "s" $part) ($role.template | default dict)) -}}
{{- with $role.image -}}
{{- with .pullPolicy }}{{ $_ := set $role "imagePullPolicy" . }}{{ end -}}
{{- $_ := set $role "image" (include "fedcore.image" (list . $.Chart.AppVersion)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toJson $profiles -}}
{{- end }}

{{- /* Permissions in every namespace with jobs. operator/fedcore_operator/clients/permissions.py has the same list, and tests compare them. */ -}}
{{- define "fedcore.rules" -}}
- {apiGroups: [fedcore.dev], resources: [federatedjobs], verbs: [get, list, watch, create, delete]}
- {apiGroups: [fedcore.dev], resources: [federatedjobs/status], verbs: [patch]}
- {apiGroups: [fedcore.dev], resources: [federatedjobs/finalizers], verbs: [update]}
- {apiGroups: [fedcore.dev], resources: [federatedsites], verbs: [list, watch]}
- {apiGroups: [""], resources: [pods], verbs: [get, list, watch, create, patch, delete]}
- {apiGroups: [""], resources: [services], verbs: [get, list, watch, create, update, delete]}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, create]}
- {apiGroups: [""], resources: [secrets], verbs: [create]}
- {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [get, list, watch, create, update, delete]}
- {apiGroups: [scheduling.x-k8s.io], resources: [podgroups], verbs: [get, list, create, update, delete]}
- {apiGroups: [kueue.x-k8s.io], resources: [workloads], verbs: [get, list, watch, create, delete]}
- {apiGroups: [kueue.x-k8s.io], resources: [workloads/status], verbs: [update]}
- {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [get, list, watch, create, update, delete]}
- {apiGroups: [events.k8s.io], resources: [events], verbs: [list, create]}
{{- end }}

{{- /* Whether to create an object of a kind of the Prometheus operator: "true" or empty. Argument: a list of the context, auto, always or never, and the kind. */ -}}
{{- define "fedcore.renders" -}}
{{- $has := (index . 0).Capabilities.APIVersions.Has (printf "monitoring.coreos.com/v1/%s" (index . 2)) -}}
{{- if or (eq (index . 1) "always") (and (eq (index . 1) "auto") $has) }}true{{ end -}}
{{- end }}

{{- /* Whether the operator lets the volumes of models outlive their claims: "true" or empty. */ -}}
{{- define "fedcore.retainsVolumes" -}}
{{- $choice := .Values.jobs.retainVolumes | default "auto" -}}
{{- if or (eq $choice "always") (and (eq $choice "auto") (not .Values.namespaces)) }}true{{ end -}}
{{- end }}

{{- define "fedcore.monitoringLabels" -}}
{{- merge (include "fedcore.labels" . | fromYaml) (.Values.monitoring.labels | default dict) | toYaml -}}
{{- end }}

{{- /* The namespace in which the notes and `helm test` run a first job. It is never the release's own, where jobs are refused. */ -}}
{{- define "fedcore.jobNamespace" -}}
{{- $served := without (.Values.namespaces | default list) .Release.Namespace -}}
{{- if and .Values.namespaces (not $served) -}}
{{- fail (printf "namespaces: jobs cannot run in the release's own namespace (%s); list another one" .Release.Namespace) -}}
{{- end -}}
{{- $chosen := .Values.test.namespace -}}
{{- if and $chosen (or (eq $chosen .Release.Namespace) (and $served (not (has $chosen $served)))) -}}
{{- fail (printf "test.namespace: this release runs no jobs in %s; choose a namespace that it serves, other than its own" $chosen) -}}
{{- end -}}
{{- $fallback := ternary "training" "default" (eq .Release.Namespace "default") -}}
{{- coalesce $chosen (first $served) $fallback -}}
{{- end }}

{{- /*
The metadata and spec of a pod: what its component needs, and what the values add to every pod of the release. Argument: a dict with
  root       the chart's context
  template   the name of the template with the component's metadata and spec
  overrides  optional values that replace the release's, unless they are empty
*/ -}}
{{- define "fedcore.pod" -}}
{{- $values := .root.Values -}}
{{- $overrides := .overrides | default dict -}}
{{- $pod := include .template .root | fromYaml -}}
{{- with $pod.Error }}{{ fail . }}{{ end -}}
{{- $spec := $pod.spec -}}

{{- /* The component's labels and annotations win, because selectors and network policies depend on them. */ -}}
{{- range $field, $name := dict "labels" "podLabels" "annotations" "podAnnotations" -}}
{{- with merge dict (get $pod.metadata $field | default dict) (get $overrides $name | default (get $values $name) | default dict) -}}
{{- $_ := set $pod.metadata $field . -}}
{{- end -}}
{{- end -}}

{{- range $name := list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" "imagePullSecrets" -}}
{{- with get $overrides $name | default (get $values $name) -}}
{{- $_ := set $spec $name (deepCopy .) -}}
{{- end -}}
{{- end -}}

{{- /* A constraint without a selector would match no pod, so it gets that of the component. */ -}}
{{- $selector := pick $pod.metadata.labels "app.kubernetes.io/name" "app.kubernetes.io/component" "app.kubernetes.io/instance" -}}
{{- range $constraint := $spec.topologySpreadConstraints -}}
{{- $_ := set $constraint "labelSelector" ($constraint.labelSelector | default (dict "matchLabels" $selector)) -}}
{{- end -}}

{{- $_ := set $spec "enableServiceLinks" false -}}
{{- $_ := set $spec "securityContext" ($values.podSecurityContext | default dict) -}}
{{- $_ := set $spec "volumes" (concat $spec.volumes ($values.extraVolumes | default list)) -}}
{{- range $container := $spec.containers -}}
{{- $_ := set $container "securityContext" ($values.securityContext | default dict) -}}
{{- /* HAProxy talks to the internet, so it gets nothing that may hold a credential. */ -}}
{{- if ne $container.name "haproxy" -}}
{{- $_ := set $container "env" (concat $container.env ($values.extraEnv | default list)) -}}
{{- $_ := set $container "volumeMounts" (concat $container.volumeMounts ($values.extraVolumeMounts | default list)) -}}
{{- end -}}
{{- end -}}
{{- toYaml $pod -}}
{{- end }}

{{- /* The image, resources and settings that the operator and the pod of `helm test` share. */ -}}
{{- define "fedcore.container" -}}
image: {{ include "fedcore.image" (list .Values.image .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources: {{ toJson .Values.resources }}
env:
  - {name: HOME, value: /tmp}
  - {name: FEDCORE_OPERATOR_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
  - {name: FEDCORE_OPERATOR_POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: FEDCORE_BIND_ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  - {name: FEDCORE_NAMESPACES, value: {{ join "," .Values.namespaces | quote }}}
  - {name: FEDCORE_CA_SECRET, value: {{ include "fedcore.caSecret" . | quote }}}
  - {name: FEDCORE_HUB_SECRET, value: {{ ternary (printf "%s-gateway" (include "fedcore.name" .)) "" .Values.gateway.enabled | quote }}}
  - {name: FEDCORE_PROFILES, value: {{ include "fedcore.profiles" . | quote }}}
  - {name: FEDCORE_IMAGE_PULL_SECRETS, value: "{{ range $i, $secret := .Values.imagePullSecrets }}{{ if $i }},{{ end }}{{ $secret.name }}{{ end }}"}
  - {name: FEDCORE_TEMPLATES, value: {{ .Values.jobs.templates }}}
  - {name: FEDCORE_ALLOWED_IMAGES, value: {{ join "," .Values.jobs.allowed.images | quote }}}
  - {name: FEDCORE_ALLOWED_SERVICE_ACCOUNTS, value: {{ join "," .Values.jobs.allowed.serviceAccounts | quote }}}
  - {name: FEDCORE_ALLOWED_SECRETS, value: {{ join "," .Values.jobs.allowed.secrets | quote }}}
  - {name: FEDCORE_ALLOWED_CLAIMS, value: {{ join "," .Values.jobs.allowed.claims | quote }}}
  - {name: FEDCORE_ALLOWED_VARIABLES, value: {{ join "," .Values.jobs.allowed.variables | quote }}}
  - {name: FEDCORE_ALLOWED_SCRIPTS, value: {{ join "," .Values.jobs.allowed.scripts | quote }}}
  {{- with .Values.jobs.projects }}
  {{- if and .index.url (not .index.egress) $.Values.jobs.networkPolicy.enabled }}
  {{- fail "jobs.projects.index.url needs jobs.projects.index.egress, because network policies keep pods from reaching the index" }}
  {{- end }}
  {{- if and .index.secret (not .index.url) }}
  {{- fail "jobs.projects.index.secret needs jobs.projects.index.url" }}
  {{- end }}
  - {name: FEDCORE_PROJECTS, value: {{ .allow }}}
  - {name: FEDCORE_PROJECT_INDEX, value: {{ .index.url | quote }}}
  - {name: FEDCORE_PROJECT_INDEX_SECRET, value: {{ .index.secret | quote }}}
  - {name: FEDCORE_PROJECT_INDEX_EGRESS, value: {{ .index.egress | default list | toJson | quote }}}
  {{- end }}
  - {name: FEDCORE_JOB_LOG_FORMAT, value: {{ .Values.jobs.logFormat }}}
  - {name: FEDCORE_NETWORK_POLICY, value: {{ .Values.jobs.networkPolicy.enabled | quote }}}
  - {name: FEDCORE_DNS, value: {{ .Values.dns | toJson | quote }}}
  - {name: FEDCORE_DISRUPTION_BUDGET, value: {{ .Values.jobs.disruptionBudget | quote }}}
  - {name: FEDCORE_RETAIN_VOLUMES, value: {{ include "fedcore.retainsVolumes" . | default "false" | quote }}}
  - {name: FEDCORE_GANG_SCHEDULER, value: {{ .Values.jobs.gangScheduler | quote }}}
  - {name: FEDCORE_METRICS_MONITORED, value: {{ include "fedcore.renders" (list . .Values.monitoring.monitors "PodMonitor") | default "false" | quote }}}
  - {name: FEDCORE_MONITORING_FROM, value: {{ .Values.monitoring.from | default list | toJson | quote }}}
  - {name: FEDCORE_TEST_NAMESPACE, value: {{ include "fedcore.jobNamespace" . | quote }}}
  - {name: FEDCORE_PROGRESS_POLL_SECONDS, value: {{ .Values.progress.pollSeconds | quote }}}
  - {name: FEDCORE_LOG_LEVEL, value: {{ .Values.log.level }}}
  - {name: FEDCORE_LOG_FORMAT, value: {{ .Values.log.format }}}
{{- end }}
