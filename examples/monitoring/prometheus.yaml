# Prometheus for jobs on this machine, without Kubernetes: prometheus --config.file=examples/monitoring/prometheus.yaml
# See docs/guides/monitoring.md.
global:
  scrape_interval: 5s              # short, because rounds may be short
  evaluation_interval: 15s
rule_files: [../../charts/fedcore/files/rules/fedcore.yaml]

scrape_configs:
  - job_name: fedcore
    static_configs:
      - targets: ["127.0.0.1:9464"]          # printed by `fedcore run`; add a target for each job that runs at the same time
        labels: {namespace: local}           # the dashboards need a namespace

alerting:
  alert_relabel_configs:                     # there is no operator on a single machine, so drop the alert that it is down
    - source_labels: [alertname]
      regex: FedCoreOperatorDown
      action: drop
