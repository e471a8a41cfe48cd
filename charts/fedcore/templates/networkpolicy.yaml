{{- if .Values.operatorNetworkPolicy }}
# Ingress: scrapes. Probes come from the node and are always allowed. Egress: the API server, DNS and the coordinators.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "fedcore.name" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "fedcore.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  {{- if .Values.monitoring.from }}
  ingress:
    - from: {{ toJson .Values.monitoring.from }}
      ports: [{port: 8080, protocol: TCP}]
  {{- else }}
  ingress: []
  {{- end }}
  egress:
    # Any address: that of the API server depends on the cluster, and a policy cannot use its name.
    - ports: [{port: 443, protocol: TCP}, {port: 6443, protocol: TCP}]
    # Only for clusters that give pods a name for the API server instead of an address.
    - to: {{ toJson .Values.dns }}
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - to: [{namespaceSelector: {}, podSelector: {matchLabels: {fedcore.dev/role: coordinator}}}]
      ports: [{port: 9464, protocol: TCP}]
{{- end }}
