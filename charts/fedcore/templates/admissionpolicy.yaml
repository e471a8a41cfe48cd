{{- if .Values.jobs.admissionPolicy }}
# What the API server lets the operator's own account create: pods of FederatedJobs, as the restricted pod security level wants them in any
# namespace. Volumes of the kinds nfs and image are allowed besides, because jobs may mount data from them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ .Release.Namespace }}-{{ include "fedcore.name" . }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
  matchConditions:
    - name: operator
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "fedcore.serviceAccount" . }}'
  variables:
    - name: containers
      expression: object.spec.containers + object.spec.?initContainers.orValue([])
  validations:
    - reason: Forbidden
      message: the operator may only create pods that a FederatedJob owns
      expression: >-
        object.metadata.?ownerReferences.orValue([]).exists(owner,
        owner.apiVersion.startsWith('fedcore.dev/') && owner.kind == 'FederatedJob' && owner.?controller.orValue(false))
    - reason: Forbidden
      message: the operator may not create pods in its own namespace
      expression: request.namespace != '{{ .Release.Namespace }}'
    - reason: Forbidden
      message: pods of jobs may not use the node's network, processes or ports
      expression: >-
        !object.spec.?hostNetwork.orValue(false) && !object.spec.?hostPID.orValue(false) && !object.spec.?hostIPC.orValue(false) &&
        variables.containers.all(one, one.?ports.orValue([]).all(port, port.?hostPort.orValue(0) == 0))
    - reason: Forbidden
      message: pods of jobs may not mount hostPath and other volumes that the restricted pod security level forbids
      expression: >-
        object.spec.?volumes.orValue([]).all(one, has(one.configMap) || has(one.csi) || has(one.downwardAPI) || has(one.emptyDir) ||
        has(one.ephemeral) || has(one.image) || has(one.nfs) || has(one.persistentVolumeClaim) || has(one.projected) || has(one.secret))
    - reason: Forbidden
      message: "containers of jobs need a securityContext with allowPrivilegeEscalation: false and capabilities: {drop: [ALL]}, and may not be privileged"
      expression: >-
        variables.containers.all(one, !one.?securityContext.allowPrivilegeEscalation.orValue(true) &&
        !one.?securityContext.privileged.orValue(false) && one.?securityContext.procMount.orValue('Default') == 'Default' &&
        one.?securityContext.capabilities.drop.orValue([]).exists(name, name == 'ALL') &&
        one.?securityContext.capabilities.add.orValue([]).all(name, name == 'NET_BIND_SERVICE'))
    - reason: Forbidden
      message: containers of jobs may not run as root
      expression: >-
        object.spec.?securityContext.runAsUser.orValue(1) != 0 && variables.containers.all(one,
        one.?securityContext.runAsUser.orValue(1) != 0 &&
        one.?securityContext.runAsNonRoot.orValue(object.spec.?securityContext.runAsNonRoot.orValue(false)))
    - reason: Forbidden
      message: containers of jobs may not run without a seccomp profile
      expression: >-
        variables.containers.all(one, one.?securityContext.seccompProfile.type.orValue(
        object.spec.?securityContext.seccompProfile.type.orValue('Unconfined')) != 'Unconfined')
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ .Release.Namespace }}-{{ include "fedcore.name" . }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
spec:
  policyName: {{ .Release.Namespace }}-{{ include "fedcore.name" . }}
  validationActions: [Deny]
---
# The account may create jobs only for `helm test`, whose jobs are suspended. It has no permission to resume them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ .Release.Namespace }}-{{ include "fedcore.name" . }}-jobs
  labels: {{- include "fedcore.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [fedcore.dev], apiVersions: ["*"], resources: [federatedjobs], operations: [CREATE]}
  matchConditions:
    - name: operator
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "fedcore.serviceAccount" . }}'
  validations:
    - reason: Forbidden
      message: the operator may only create the suspended jobs of helm test
      expression: object.spec.suspend && object.metadata.name.startsWith('helm-test-')
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ .Release.Namespace }}-{{ include "fedcore.name" . }}-jobs
  labels: {{- include "fedcore.labels" . | nindent 4 }}
spec:
  policyName: {{ .Release.Namespace }}-{{ include "fedcore.name" . }}-jobs
  validationActions: [Deny]
{{- end }}
