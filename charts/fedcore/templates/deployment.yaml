apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "fedcore.name" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  # A replica is ready without the Lease, so the old operator can stay until the new one is ready, and then hands the Lease over.
  strategy: {{ toJson .Values.strategy }}
  selector:
    matchLabels: {{- include "fedcore.selector" . | nindent 6 }}
  template: {{- include "fedcore.pod" (dict "root" . "template" "fedcore.operatorPod") | nindent 4 }}

{{- define "fedcore.operatorPod" }}
metadata:
  labels: {{- include "fedcore.labels" . | nindent 4 }}
spec:
  serviceAccountName: {{ include "fedcore.serviceAccount" . | quote }}
  terminationGracePeriodSeconds: 30
  containers:
    - name: operator
      command: [python, -m, fedcore_operator]
      args: [run]
      {{- include "fedcore.container" . | nindent 6 }}
      ports:
        - {name: metrics, containerPort: 8080, protocol: TCP}
        - {name: health, containerPort: 8081, protocol: TCP}
      startupProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 90}
      livenessProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 20, timeoutSeconds: 5, failureThreshold: 3}
      readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 5, timeoutSeconds: 5}
      volumeMounts:
        - {name: ca, mountPath: /etc/fedcore/ca, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - name: ca
      secret: {secretName: {{ include "fedcore.caSecret" . | quote }}, optional: true, defaultMode: 0440}
    - {name: tmp, emptyDir: {}}
{{- end }}
