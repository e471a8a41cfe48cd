{{- if .Values.gateway.enabled }}
{{- $name := printf "%s-gateway" (include "fedcore.name" .) }}
{{- $_ := required "gateway.host: set the name that sites use, such as fl.example.org" .Values.gateway.host }}
# The one address for the sites of all jobs (docs/guides/gateway.md): HAProxy, and the hub, which tells sites of their jobs.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.gatewayLabels" . | nindent 4 }}
  annotations: {{ merge (dict "external-dns.alpha.kubernetes.io/hostname" .Values.gateway.host) .Values.gateway.service.annotations | toJson }}
spec:
  type: {{ .Values.gateway.service.type }}
  ipFamilyPolicy: PreferDualStack
  selector: {{- include "fedcore.gatewaySelector" . | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https, protocol: TCP}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.gatewayLabels" . | nindent 4 }}
data:
  haproxy.cfg: {{ .Files.Get "files/haproxy.cfg" | toJson }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.gatewayLabels" . | nindent 4 }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels: {{- include "fedcore.gatewaySelector" . | nindent 6 }}
  template: {{- include "fedcore.pod" (dict "root" . "template" "fedcore.gatewayPod" "overrides" .Values.gateway) | nindent 4 }}
---
# Ingress: sites, from anywhere. Egress: the API server, DNS and the coordinators.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.gatewayLabels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "fedcore.gatewaySelector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 8443, protocol: TCP}]
  egress:
    - ports: [{port: 443, protocol: TCP}, {port: 6443, protocol: TCP}]
    # Any address, since DNS need not be a pod. The rule above allows as much.
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - to: [{namespaceSelector: {}, podSelector: {matchLabels: {fedcore.dev/role: coordinator}}}]
      ports: [{port: 8470, protocol: TCP}]
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "fedcore.gatewayLabels" . | nindent 4 }}
{{- if .Values.rbac.create }}
{{- $top := . }}
{{- $subjects := list (dict "kind" "ServiceAccount" "name" $name "namespace" .Release.Namespace) }}
{{- range .Values.namespaces | default (list "") }}
{{- $cluster := ternary "Cluster" "" (empty .) }}
{{- $role := ternary (printf "%s-%s" $top.Release.Namespace $name) $name (empty .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $cluster }}Role
metadata:
  name: {{ $role }}
  {{- with . }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- include "fedcore.gatewayLabels" $top | nindent 4 }}
rules:
  - {apiGroups: [fedcore.dev], resources: [federatedjobs, federatedsites, federatedstudies], verbs: [list, watch]}
  - {apiGroups: [fedcore.dev], resources: [federatedsites/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $cluster }}RoleBinding
metadata:
  name: {{ $role }}
  {{- with . }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- include "fedcore.gatewayLabels" $top | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $cluster }}Role, name: {{ $role }}}
subjects: {{ toJson $subjects }}
{{- end }}
{{- end }}
{{- end }}

{{- define "fedcore.gatewayPod" }}
{{- $name := printf "%s-gateway" (include "fedcore.name" .) }}
metadata:
  labels: {{- include "fedcore.gatewayLabels" . | nindent 4 }}
  annotations: {fedcore.dev/configuration: {{ .Files.Get "files/haproxy.cfg" | sha256sum | quote }}}
spec:
  serviceAccountName: {{ $name }}
  automountServiceAccountToken: false            # only the hub gets it: HAProxy talks to the internet
  terminationGracePeriodSeconds: 90              # for uploads that have begun
  containers:
    - name: haproxy
      image: {{ include "fedcore.image" (list .Values.gateway.image .Chart.AppVersion) | quote }}
      imagePullPolicy: {{ .Values.gateway.image.pullPolicy }}
      # HAProxy does not fall back to IPv4 by itself if the kernel has no IPv6.
      command: [sh, -c, 'test -e /proc/net/if_inet6 && ANY_ADDRESS=:: || ANY_ADDRESS=0.0.0.0; export ANY_ADDRESS; exec haproxy "$@"', sh]
      args: [-W, -db, -f, /etc/gateway/haproxy.cfg, -S, /run/gateway/master.sock]
      env:
        - {name: CLUSTER_DOMAIN, value: {{ .Values.gateway.clusterDomain | quote }}}
      ports:
        - {name: https, containerPort: 8443, protocol: TCP}
        - {name: health, containerPort: 8404, protocol: TCP}
      readinessProbe: {httpGet: {path: /, port: health}, periodSeconds: 5, timeoutSeconds: 5}
      livenessProbe: {httpGet: {path: /, port: health}, periodSeconds: 20, timeoutSeconds: 5, failureThreshold: 3}
      resources: {{ toJson .Values.gateway.resources }}
      volumeMounts:
        - {name: configuration, mountPath: /etc/gateway/haproxy.cfg, subPath: haproxy.cfg, readOnly: true}
        - {name: tls, mountPath: /etc/gateway/tls, readOnly: true}
        - {name: ca, mountPath: /etc/gateway/ca, readOnly: true}
        - {name: run, mountPath: /run/gateway}
    - name: hub
      image: {{ include "fedcore.image" (list .Values.image .Chart.AppVersion) | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [python, -m, fedcore_operator, hub]
      env:
        - {name: HOME, value: /tmp}
        - {name: FEDCORE_NAMESPACES, value: {{ join "," .Values.namespaces | quote }}}
        - {name: FEDCORE_PROXY_SOCKET, value: /run/gateway/master.sock}
        - {name: FEDCORE_PROXY_FILES, value: "/etc/gateway/tls/tls.crt,/etc/gateway/ca/ca.crt"}
        - {name: FEDCORE_LOG_LEVEL, value: {{ .Values.log.level }}}
        - {name: FEDCORE_LOG_FORMAT, value: {{ .Values.log.format }}}
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: hub, mountPath: /etc/fedcore/hub, readOnly: true}
        - {name: tls, mountPath: /etc/gateway/tls, readOnly: true}
        - {name: ca, mountPath: /etc/gateway/ca, readOnly: true}
        - {name: run, mountPath: /run/gateway}
        - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
  volumes:
    - name: configuration
      configMap: {name: {{ $name }}}
    - name: tls
      secret:
        secretName: {{ required "gateway.tlsSecret: name the Secret with the certificate for gateway.host" .Values.gateway.tlsSecret | quote }}
        defaultMode: 0440
        items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.crt.key}]
    - name: ca                                     # only the authority's certificate, never its key
      secret: {secretName: {{ include "fedcore.caSecret" . | quote }}, defaultMode: 0440, items: [{key: ca.crt, path: ca.crt}]}
    - name: hub
      secret: {secretName: {{ $name }}, defaultMode: 0440, items: [{key: key, path: key}]}
    - name: run
      emptyDir: {medium: Memory, sizeLimit: 1Mi}
    - name: token
      projected:
        defaultMode: 0440
        sources:
          - serviceAccountToken: {path: token, expirationSeconds: 3607}
          - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
          - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end }}
