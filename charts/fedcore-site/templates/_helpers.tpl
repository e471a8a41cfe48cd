{{- define "site.name" -}}
{{- .Release.Name | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{- define "site.selector" -}}
app.kubernetes.io/name: fedcore-site
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "site.labels" -}}
{{ include "site.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "site.metadata" -}}
name: {{ include "site.name" . | quote }}
namespace: {{ .Release.Namespace | quote }}
labels: {{- merge (include "site.labels" . | fromYaml) .Values.commonLabels | toYaml | nindent 2 }}
{{- with .Values.commonAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The policy, with the values `datasets` and `runCodeWithoutSandbox` written into it. */}}
{{- define "site.policy" -}}
{{- $policy := fromYaml .Values.policy }}
{{- if $policy.Error }}
  {{- fail (printf "policy cannot be read: %s" $policy.Error) }}
{{- end }}
{{- if .Values.runCodeWithoutSandbox }}
  {{- $_ := set $policy "sandbox" (set ($policy.sandbox | default dict) "enabled" false) }}
{{- end }}
{{- if and .Values.datasets (not .Values.data.claimName) (not .Values.extraVolumeMounts) }}
  {{- fail "datasets need a volume; set data.claimName, or extraVolumes and extraVolumeMounts" }}
{{- end }}
{{- range $name, $declared := .Values.datasets }}
  {{- $datasets := $policy.datasets | default dict }}
  {{- if hasKey $datasets $name }}
    {{- fail (printf "datasets.%s is in the policy too; declare it only once" $name) }}
  {{- end }}
  {{- $isOffered := false }}
  {{- range $policy.hubs }}
    {{- $isOffered = or $isOffered (not (kindIs "slice" .datasets)) (has $name .datasets) }}
  {{- end }}
  {{- if not $isOffered }}
    {{- fail (printf "no hub may ask about datasets.%s; add it to a hub's datasets in the policy" $name) }}
  {{- end }}
  {{- $dataset := deepCopy $declared }}
  {{- if not (isAbs $dataset.path) }}
    {{- $_ := set $dataset "path" (printf "%s/%s" $.Values.data.mountPath $dataset.path | clean) }}
  {{- end }}
  {{- $_ := set $policy "datasets" (set $datasets $name $dataset) }}
{{- end }}
{{- toYaml $policy }}
{{- end }}
