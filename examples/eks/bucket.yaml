# Values of the chart that keep all runs in S3, with managed node groups or Auto Mode. Replace bucket and region; see docs/guides/eks.md.
profiles:
  default:
    bucket: s3://my-bucket/runs
    coordinator:
      serviceAccountName: checkpoints      # has a role through EKS Pod Identity, in each namespace with jobs
      env:
        - {name: AWS_REGION, value: eu-west-1}
      egress:
        # HTTPS to all addresses, because those of S3 change. With an interface VPC endpoint, allow only its subnets.
        - to: [{ipBlock: {cidr: 0.0.0.0/0}}, {ipBlock: {cidr: "::/0"}}]
          ports: [{port: 443, protocol: TCP}]
        # The agent of EKS Pod Identity.
        - to: [{ipBlock: {cidr: 169.254.170.23/32}}, {ipBlock: {cidr: "fd00:ec2::23/128"}}]
          ports: [{port: 80, protocol: TCP}]
