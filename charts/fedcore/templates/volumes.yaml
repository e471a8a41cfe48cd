{{- if include "fedcore.retainsVolumes" . }}
{{- $name := printf "%s-%s-volumes" .Release.Namespace (include "fedcore.name" .) }}
{{- $account := include "fedcore.serviceAccount" . }}
# The operator gives the volume of each model the reclaim policy Retain. A role cannot be limited to one field, and whoever may change
# a volume's claimRef can read any volume of the cluster. So this policy comes with the role, whatever jobs.admissionPolicy says.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [persistentvolumes], operations: [CREATE, UPDATE]}
  matchConditions:
    - name: operator
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ $account }}'
  variables:
    # As maps, so that the rules also cover the fields of later versions of Kubernetes.
    - name: changes
      expression: >-
        [[dyn(oldObject.spec), dyn(object.spec)],
        [dyn(oldObject.metadata.?labels.orValue({})), dyn(object.metadata.?labels.orValue({}))],
        [dyn(oldObject.metadata.?annotations.orValue({})), dyn(object.metadata.?annotations.orValue({}))]]
  validations:
    - reason: Forbidden
      message: the operator may only change the volumes of the checkpoint claims of its jobs
      expression: >-
        oldObject.spec.?claimRef.name.orValue('').endsWith('-checkpoint')
        {{- with .Values.namespaces }} && oldObject.spec.claimRef.namespace in {{ toJson . }}{{ end }}
    - reason: Forbidden
      message: the operator may only retain a volume, and give it labels and annotations of FedCore
      expression: >-
        object.spec.persistentVolumeReclaimPolicy == 'Retain' &&
        variables.changes.all(pair, pair.all(fields, fields.all(key,
        key == 'persistentVolumeReclaimPolicy' || key.startsWith('fedcore.dev/') ||
        (key in pair[0] && key in pair[1] && pair[0][key] == pair[1][key])))) &&
        dyn(object.metadata).?finalizers.orValue([]) == dyn(oldObject.metadata).?finalizers.orValue([]) &&
        dyn(object.metadata).?ownerReferences.orValue([]) == dyn(oldObject.metadata).?ownerReferences.orValue([])
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- if .Values.rbac.create }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account | quote }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
{{- end }}
