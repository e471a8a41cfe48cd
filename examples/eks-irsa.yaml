# For EKS with data in S3: the workers' ServiceAccount has a role that may read the bucket (IRSA), and a NetworkPolicy allows STS and S3.
# The data is the complete MNIST. Copy its four idx files to s3://my-bucket/mnist/, and replace account, role and bucket in this file.
# The operator must allow the account: jobs.allowed.serviceAccounts in its values, as in examples/eks/values.yaml.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: mnist-data
  annotations:
    eks.amazonaws.com/role-arn: arn:aws:iam::111122223333:role/mnist-data      # created by `eksctl create iamserviceaccount`
---
# By default, workers can reach only their coordinator and DNS. This policy adds HTTPS for the workers of this job. It allows all addresses
# except the node's metadata service, because AWS' addresses change. With VPC endpoints, allow only their subnets.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: mnist-s3-workers-to-aws
spec:
  podSelector:
    matchLabels: {fedcore.dev/job: mnist-s3, fedcore.dev/role: worker}
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 0.0.0.0/0, except: [169.254.169.254/32]}
        - ipBlock: {cidr: "::/0", except: ["fd00:ec2::254/128"]}
      ports:
        - {port: 443, protocol: TCP}
---
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: mnist-s3
spec:
  rounds: 10
  task:
    entrypoint: fedcore.tasks.mnist:numpy_task
    parameters: {dataset: full}            # the 60,000 images in FEDCORE_DATA
  quorum: {percent: 75, roundTimeoutSeconds: 300}
  workers:
    replicas: 4
    template:
      spec:
        serviceAccountName: mnist-data     # gives the pod a token for AWS, but none for the Kubernetes API
        initContainers:
          - name: data
            image: public.ecr.aws/aws-cli/aws-cli:latest
            args: [s3, cp, --recursive, "s3://my-bucket/mnist/", /data/]
            env:
              - {name: HOME, value: /tmp}
              - {name: AWS_REGION, value: eu-west-1}
            securityContext:               # required by the restricted pod security level
              allowPrivilegeEscalation: false
              capabilities: {drop: [ALL]}
            volumeMounts:
              - {name: data, mountPath: /data}
              - {name: tmp, mountPath: /tmp}
        containers:
          - name: worker
            env:
              - {name: FEDCORE_DATA, value: /data}
            volumeMounts:
              - {name: data, mountPath: /data, readOnly: true}
        volumes:
          - name: data
            emptyDir: {sizeLimit: 1Gi}
