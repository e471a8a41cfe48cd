apiVersion: v1
kind: Pod
{{ include "fedcore.pod" (dict "root" . "template" "fedcore.checkPod") }}

{{- define "fedcore.checkPod" }}
metadata:
  name: {{ include "fedcore.name" . }}-check
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  serviceAccountName: {{ include "fedcore.serviceAccount" . | quote }}
  restartPolicy: Never
  containers:
    - name: check
      command: [python, -m, fedcore_operator, check]
      {{- include "fedcore.container" . | nindent 6 }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: tmp, emptyDir: {}}
{{- end }}
