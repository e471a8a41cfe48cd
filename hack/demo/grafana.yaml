# Grafana for the demo, read-only and without a login. It shows the files in the ConfigMap "dashboards", which the demo creates.
apiVersion: v1
kind: ConfigMap
metadata: {name: grafana, namespace: monitoring}
data:
  datasources.yaml: |
    apiVersion: 1
    datasources:
      - name: Prometheus
        uid: prometheus
        type: prometheus
        access: proxy
        url: http://prometheus.monitoring:9090
        isDefault: true
        jsonData: {timeInterval: 2s}
  dashboards.yaml: |
    apiVersion: 1
    providers:
      - {name: FedCore, type: file, options: {path: /dashboards}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: grafana, namespace: monitoring}
spec:
  selector:
    matchLabels: {app: grafana}
  template:
    metadata:
      labels: {app: grafana}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 472, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: grafana
          image: docker.io/grafana/grafana:12.1.0
          env:
            - {name: GF_AUTH_ANONYMOUS_ENABLED, value: "true"}
            - {name: GF_AUTH_BASIC_ENABLED, value: "false"}
            - {name: GF_AUTH_DISABLE_LOGIN_FORM, value: "true"}
            - {name: GF_ANALYTICS_REPORTING_ENABLED, value: "false"}
            - {name: GF_PLUGINS_PREINSTALL_DISABLED, value: "true"}
          readinessProbe: {httpGet: {path: /api/health, port: 3000}, periodSeconds: 2}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: config, mountPath: /etc/grafana/provisioning/datasources/fedcore.yaml, subPath: datasources.yaml}
            - {name: config, mountPath: /etc/grafana/provisioning/dashboards/fedcore.yaml, subPath: dashboards.yaml}
            - {name: dashboards, mountPath: /dashboards}
            - {name: data, mountPath: /var/lib/grafana}
      volumes:
        - {name: config, configMap: {name: grafana}}
        - {name: dashboards, configMap: {name: dashboards}}
        - {name: data, emptyDir: {}}
