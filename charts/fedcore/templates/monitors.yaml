{{- if include "fedcore.renders" (list . .Values.monitoring.monitors "ServiceMonitor") }}
# The operator. honorLabels keeps the namespace label of its series, which is that of the job.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "fedcore.name" . }}-operator
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.monitoringLabels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "fedcore.selector" . | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .Values.monitoring.interval }}
      honorLabels: true
{{- end }}
{{- if include "fedcore.renders" (list . .Values.monitoring.monitors "PodMonitor") }}
---
# The coordinators. The job's name comes from the pod's label, so that no coordinator can export metrics for another job.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "fedcore.name" . }}-coordinators
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.monitoringLabels" . | nindent 4 }}
spec:
  namespaceSelector: {{ if .Values.namespaces }}{matchNames: {{ toJson .Values.namespaces }}}{{ else }}{any: true}{{ end }}
  selector:
    matchLabels: {fedcore.dev/role: coordinator}
  sampleLimit: 20000
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .Values.monitoring.interval }}
      honorLabels: false
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_label_fedcore_dev_job], targetLabel: federatedjob}
      metricRelabelings:
        - {action: labeldrop, regex: exported_federatedjob}
{{- end }}
