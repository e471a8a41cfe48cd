{{- if and (gt (int .Values.gpus) 0) (not .Values.runCodeWithoutSandbox) }}
  {{- $sandbox := (fromYaml .Values.policy).sandbox | default dict }}
  {{- if and (dig "enabled" true $sandbox) (not $sandbox.devices) }}
    {{- fail "gpus: the sandbox would hide them; list their devices under sandbox.devices in the policy (docs/guides/gpus.md)" }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "site.metadata" . | nindent 2 }}
data:
  {{- if or .Values.datasets .Values.runCodeWithoutSandbox }}
  site.yaml: {{ include "site.policy" . | quote }}
  {{- else }}
  site.yaml: {{ .Values.policy | quote }}
  {{- end }}
  {{- if .Values.ca }}
  {{- $names := regexFindAll "\\b(ca|hub-[0-9a-f]{16})[.]pem" .Values.policy -1 | uniq }}
  {{- if not $names }}
  {{- fail "ca would have no effect; set the hub's caFile in the policy to ca.pem" }}
  {{- end }}
  {{- range $names }}
  {{ . }}: {{ $.Values.ca | quote }}
  {{- end }}
  {{- end }}
---
{{- if not .Values.state.claimName }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- $keep := dict "annotations" (dict "helm.sh/resource-policy" "keep") }}
  {{- merge $keep (include "site.metadata" . | fromYaml) | toYaml | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ .Values.state.size | quote }}}}
  {{- with .Values.state.storageClass }}
  storageClassName: {{ . | quote }}
  {{- end }}
---
{{- end }}
{{- if .Values.networkPolicy }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "site.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "site.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress: []
---
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "site.metadata" . | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}       # while one pod is connected, another one with the same key is refused
  selector:
    matchLabels: {{- include "site.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "site.selector" . | fromYaml) .Values.podLabels .Values.commonLabels | toYaml | nindent 8 }}
      {{- with merge (dict) .Values.podAnnotations .Values.commonAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- if eq .Values.hostUsers false }}
      hostUsers: false
      {{- end }}
      {{- with .Values.runtimeClassName }}
      runtimeClassName: {{ . | quote }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      containers:
        - name: site
          image: {{ with .Values.image }}{{ if .digest }}{{ printf "%s@%s" .repository .digest | quote }}{{ else }}{{ printf "%s:%s" .repository (.tag | default $.Chart.AppVersion) | quote }}{{ end }}{{ end }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [fedcore, site, run]
          env:                     # variables instead of options, so that `kubectl exec deploy/NAME -- fedcore site jobs` needs none
            - {name: HOME, value: /tmp}
            {{- if not (hasKey .Values.env "USER") }}
            - {name: USER, value: fedcore}
            {{- end }}
            {{- if not (hasKey .Values.env "OMP_NUM_THREADS") }}
            {{- $bound := ternary "requests" "limits" (empty (dig "limits" "cpu" "" .Values.resources)) }}
            - {name: OMP_NUM_THREADS, valueFrom: {resourceFieldRef: {resource: {{ $bound }}.cpu}}}
            {{- end }}
            - {name: FEDCORE_SITE_KEY, value: /etc/fedcore/key}
            - {name: FEDCORE_POLICY, value: /etc/fedcore/site/site.yaml}
            - {name: FEDCORE_STATE_DIR, value: /var/lib/fedcore/site}
            - {name: FEDCORE_CONSOLE_PORT, value: "8471"}     # on loopback, which only `kubectl port-forward` reaches
            {{- range $name, $value := .Values.env }}
            - {name: {{ $name | quote }}, value: {{ $value | quote }}}
            {{- end }}
          securityContext: {{ toJson .Values.securityContext }}
          {{- $gpus := ternary (dict "limits" (dict "nvidia.com/gpu" .Values.gpus)) dict (gt (int .Values.gpus) 0) }}
          resources: {{- merge $gpus .Values.resources | toYaml | nindent 12 }}
          volumeMounts:
            - {name: key, mountPath: /etc/fedcore/key, readOnly: true}
            - {name: site, mountPath: /etc/fedcore/site, readOnly: true}
            - {name: state, mountPath: /var/lib/fedcore}
            {{- if .Values.data.claimName }}
            - {name: data, mountPath: {{ .Values.data.mountPath | quote }}, readOnly: true}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: key, secret: {secretName: {{ .Values.keySecret | quote }}, defaultMode: 0440}}
        - {name: site, configMap: {name: {{ include "site.name" . | quote }}}}
        - {name: state, persistentVolumeClaim: {claimName: {{ .Values.state.claimName | default (include "site.name" .) | quote }}}}
        {{- with .Values.data.claimName }}
        - {name: data, persistentVolumeClaim: {claimName: {{ . | quote }}, readOnly: true}}
        {{- end }}
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}} # PyTorch's data loaders pass batches through it
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
