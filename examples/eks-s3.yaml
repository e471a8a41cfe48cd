# For EKS with checkpoints and results in S3: the coordinator's ServiceAccount has a role that may write to the bucket (IRSA), and a
# NetworkPolicy allows STS and S3. The job needs no volume. Replace account, bucket and region in this file; see docs/object-storage.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: checkpoints
  annotations:
    eks.amazonaws.com/role-arn: arn:aws:iam::111122223333:role/checkpoints     # created by `eksctl create iamserviceaccount`
---
# By default, a coordinator with a bucket can reach only DNS. With VPC endpoints for STS and S3, allow only their subnets.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: mnist-stored-coordinator-to-aws
spec:
  podSelector:
    matchLabels: {fedcore.dev/job: mnist-stored, fedcore.dev/role: coordinator}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 0.0.0.0/0, except: [169.254.169.254/32]}
      ports:
        - {port: 443, protocol: TCP}
    - to:
        - ipBlock: {cidr: 169.254.170.23/32}     # the agent of EKS Pod Identity, if you use that instead of IRSA
      ports:
        - {port: 80, protocol: TCP}
---
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: mnist-stored
spec:
  rounds: 10
  task:
    entrypoint: fedcore.tasks.mnist:numpy_task
  workers:
    replicas: 4
  coordinator:
    checkpoint:
      url: s3://my-bucket/runs/mnist-stored
    template:
      spec:
        serviceAccountName: checkpoints    # gives the pod a token for AWS, but none for the Kubernetes API
        containers:
          - name: coordinator
            env:
              - {name: AWS_REGION, value: eu-west-1}
