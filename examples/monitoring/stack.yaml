# Values of kube-prometheus-stack with which it finds FedCore's monitors, alerts and dashboards; see docs/guides/monitoring.md.
prometheus:
  prometheusSpec:                          # use the monitors and rules of all releases, not only those of this one
    podMonitorSelectorNilUsesHelmValues: false
    serviceMonitorSelectorNilUsesHelmValues: false
    ruleSelectorNilUsesHelmValues: false
grafana:
  sidecar:
    dashboards:
      searchNamespace: ALL                 # FedCore's dashboards are in FedCore's namespace
      folderAnnotation: grafana_folder     # put them into the folder FedCore
      provider: {foldersFromFilesStructure: true}
