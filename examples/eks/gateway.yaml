# Values of the chart for sites outside the cluster, with managed node groups or Auto Mode. Replace the host; see docs/guides/eks.md.
gateway:
  enabled: true
  host: fl.example.org
  tlsSecret: fl-tls
  service:
    annotations:                           # a public Network Load Balancer that passes TLS through to the pods
      service.beta.kubernetes.io/aws-load-balancer-type: external
      service.beta.kubernetes.io/aws-load-balancer-nlb-target-type: ip
      service.beta.kubernetes.io/aws-load-balancer-scheme: internet-facing
