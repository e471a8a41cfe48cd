{{- if .Values.jobs.admissionPolicy }}
# What the API server lets the operator's own account create: pods of FederatedJobs, as the restricted pod security level wants them in any
# namespace. tests/chart/test_admission_policy.py compares these rules with the API server's own.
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
    # The level judges a setting of the pod even if every container overrides it.
    - name: contexts
      expression: ([object.spec] + variables.containers).filter(one, has(one.securityContext)).map(one, one.securityContext)
  validations:
    - reason: Forbidden
      message: the operator may only create pods that a FederatedJob owns
      expression: >-
        object.metadata.?ownerReferences.orValue([]).exists(owner,
        owner.apiVersion.startsWith('fedcore.dev/') && owner.kind == 'FederatedJob' && owner.?controller.orValue(false))
    - reason: Forbidden
      message: the operator may not create pods in its own namespace
      expression: request.namespace != '{{ .Release.Namespace }}'
    # This also rules out host processes on Windows, which need the node's network.
    - reason: Forbidden
      message: pods of jobs may not use the node's network, processes or ports
      expression: >-
        !object.spec.?hostNetwork.orValue(false) && !object.spec.?hostPID.orValue(false) && !object.spec.?hostIPC.orValue(false) &&
        variables.containers.all(one, one.?ports.orValue([]).all(port, port.?hostPort.orValue(0) == 0))
    - reason: Forbidden
      message: pods of jobs may not mount hostPath, nfs and other volumes that the restricted pod security level forbids; use a claim
      expression: >-
        object.spec.?volumes.orValue([]).all(one, has(one.configMap) || has(one.csi) || has(one.downwardAPI) || has(one.emptyDir) ||
        has(one.ephemeral) || has(one.image) || has(one.persistentVolumeClaim) || has(one.projected) || has(one.secret))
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
        variables.contexts.all(one, one.?runAsUser.orValue(1) != 0 && one.?runAsNonRoot.orValue(true)) && variables.containers.all(one,
        one.?securityContext.runAsNonRoot.orValue(object.spec.?securityContext.runAsNonRoot.orValue(false)))
    - reason: Forbidden
      message: containers of jobs may not run without a seccomp profile
      expression: >-
        variables.contexts.all(one, one.?seccompProfile.type.orValue('') != 'Unconfined') &&
        variables.containers.all(one, one.?securityContext.seccompProfile.type.orValue(
        object.spec.?securityContext.seccompProfile.type.orValue('Unconfined')) != 'Unconfined')
    - reason: Forbidden
      message: pods of jobs may not turn off AppArmor
      expression: >-
        variables.contexts.all(one, one.?appArmorProfile.type.orValue('RuntimeDefault') in ['RuntimeDefault', 'Localhost']) &&
        object.metadata.?annotations.orValue({}).all(key, !key.startsWith('container.apparmor.security.beta.kubernetes.io/') ||
        object.metadata.annotations[key] in ['', 'runtime/default'] || object.metadata.annotations[key].startsWith('localhost/'))
    - reason: Forbidden
      message: pods of jobs may not set an SELinux user or role, or a type that is not for containers
      expression: >-
        variables.contexts.all(one, one.?seLinuxOptions.user.orValue('') == '' && one.?seLinuxOptions.role.orValue('') == '' &&
        one.?seLinuxOptions.type.orValue('') in ['', 'container_t', 'container_init_t', 'container_kvm_t', 'container_engine_t'])
    - reason: Forbidden
      message: pods of jobs may set only the sysctls that are safe in Kubernetes 1.31
      expression: >-
        object.spec.?securityContext.sysctls.orValue([]).all(one, one.name in ['kernel.shm_rmid_forced',
        'net.ipv4.ip_local_port_range', 'net.ipv4.ip_local_reserved_ports', 'net.ipv4.ip_unprivileged_port_start',
        'net.ipv4.ping_group_range', 'net.ipv4.tcp_fin_timeout', 'net.ipv4.tcp_keepalive_intvl', 'net.ipv4.tcp_keepalive_probes',
        'net.ipv4.tcp_keepalive_time', 'net.ipv4.tcp_syncookies'])
    - reason: Forbidden
      message: probes and lifecycle hooks of jobs may not name a host
      expression: >-
        variables.containers.all(one,
        [one.?livenessProbe, one.?readinessProbe, one.?startupProbe, one.?lifecycle.postStart, one.?lifecycle.preStop].all(handler,
        handler.?httpGet.host.orValue('') == '' && handler.?tcpSocket.host.orValue('') == ''))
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
# The account may create jobs only for `helm test`: they run a fixed task, and involve no sites. It has no permission to edit them.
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
      message: the operator may only create the jobs of helm test
      expression: >-
        object.metadata.name.startsWith('helm-test-') &&
        object.spec.task.?entrypoint.orValue('') == 'fedcore.tasks.acceptance:AcceptanceTask' &&
        !has(object.spec.project) && !has(object.spec.strategy) && object.spec.workers.?sites.orValue([]).size() == 0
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
