# A small Prometheus for the demo. It finds the operator and the job "demo" by their Services' DNS names, so it needs no access to the API.
# Its alert rules are in the ConfigMap "rules", which the demo creates. For a real cluster, see docs/guides/monitoring.md.
apiVersion: v1
kind: Namespace
metadata:
  name: monitoring
  labels: {pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: prometheus, namespace: monitoring}
data:
  prometheus.yaml: |
    global: {scrape_interval: 2s, evaluation_interval: 5s}
    rule_files: [/rules/*.yaml]
    scrape_configs:
      - job_name: operator
        dns_sd_configs:
          - {names: [fedcore-metrics.fedcore-system.svc.cluster.local.], type: A, port: 8080, refresh_interval: 2s}
      - job_name: coordinator
        honor_labels: true
        dns_sd_configs:
          - {names: [demo.default.svc.cluster.local.], type: A, port: 9464, refresh_interval: 2s}
        relabel_configs:
          - {target_label: namespace, replacement: default}
          - {target_label: federatedjob, replacement: demo}
---
apiVersion: v1
kind: Service
metadata: {name: prometheus, namespace: monitoring}
spec:
  selector: {app: prometheus}
  ports: [{port: 9090}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: prometheus, namespace: monitoring}
spec:
  selector:
    matchLabels: {app: prometheus}
  template:
    metadata:
      labels: {app: prometheus}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65534, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: prometheus
          image: quay.io/prometheus/prometheus:v3.5.0
          command: [prometheus, --config.file=/config/prometheus.yaml, --storage.tsdb.path=/data]
          readinessProbe: {httpGet: {path: /-/ready, port: 9090}, periodSeconds: 2}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: config, mountPath: /config}
            - {name: rules, mountPath: /rules}
            - {name: data, mountPath: /data}
      volumes:
        - {name: config, configMap: {name: prometheus}}
        - {name: rules, configMap: {name: rules}}
        - {name: data, emptyDir: {}}
