{{- if .Values.rbac.create }}
{{- $top := . }}
{{- $name := include "fedcore.name" . }}
{{- $subjects := list (dict "kind" "ServiceAccount" "name" (include "fedcore.serviceAccount" .) "namespace" .Release.Namespace) }}
{{- if .Values.namespaces }}
{{- range .Values.namespaces }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-jobs
  namespace: {{ . | quote }}
  labels: {{- include "fedcore.labels" $top | nindent 4 }}
rules: {{- include "fedcore.rules" $top | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-jobs
  namespace: {{ . | quote }}
  labels: {{- include "fedcore.labels" $top | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-jobs}
subjects: {{ toJson $subjects }}
---
{{- end }}
{{- else }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
rules: {{- include "fedcore.rules" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Namespace }}-{{ $name }}}
subjects: {{ toJson $subjects }}
---
{{- end }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-own
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, update], resourceNames: [fedcore-operator]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-own
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-own}
subjects: {{ toJson $subjects }}
{{- if or (eq .Values.rbac.kueue "always") (and (eq .Values.rbac.kueue "auto") (not .Values.namespaces)) }}
---
# What a job in a queue needs outside of its namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}-kueue
  labels: {{- include "fedcore.labels" . | nindent 4 }}
rules:
  - {apiGroups: [kueue.x-k8s.io], resources: [resourceflavors, workloadpriorityclasses], verbs: [get]}
  - {apiGroups: [scheduling.k8s.io], resources: [priorityclasses], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}-kueue
  labels: {{- include "fedcore.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Namespace }}-{{ $name }}-kueue}
subjects: {{ toJson $subjects }}
{{- end }}
{{- if .Values.rbac.aggregate }}
---
# The teams' roles stay when the release is uninstalled, like the CRDs: their jobs run on, and they must still be able to read and delete them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}-view
  annotations: {helm.sh/resource-policy: keep}
  labels:
    {{- include "fedcore.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - {apiGroups: [fedcore.dev], resources: [federatedjobs, federatedjobs/status, federatedjobs/scale, federatedsites, federatedstudies], verbs: [get, list, watch]}
---
# Beware: whoever can create a FederatedJob can create pods in that namespace, unless jobs.templates limits them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}-edit
  annotations: {helm.sh/resource-policy: keep}
  labels:
    {{- include "fedcore.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
rules:
  - {apiGroups: [fedcore.dev], resources: [federatedjobs, federatedstudies], verbs: [create, update, patch, delete, deletecollection]}
  - {apiGroups: [fedcore.dev], resources: [federatedjobs/scale], verbs: [update, patch]}
---
# What `kubectl fedjob submit` needs besides the two roles above. Kubernetes' edit role already includes it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}-submit
  annotations: {helm.sh/resource-policy: keep}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
{{- end }}
{{- end }}
