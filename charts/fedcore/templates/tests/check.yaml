apiVersion: v1
kind: Pod
metadata:
  name: {{ include "fedcore.name" . }}-check
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "fedcore.pod" . | nindent 2 }}
  restartPolicy: Never
  {{- with .Values.nodeSelector }}
  nodeSelector: {{ toJson . }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations: {{ toJson . }}
  {{- end }}
  containers:
    - name: check
      command: [python, -m, fedcore_operator, check]
      {{- include "fedcore.container" . | nindent 6 }}
      resources: {{- toYaml .Values.resources | nindent 8 }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: tmp, emptyDir: {}}
