"""The Kubernetes operator: it runs each FederatedJob as a coordinator pod and worker pods.

Read the adjacent README.md first. `controller` decides what a job needs and `resources` builds the
manifests, both without I/O. `runtime` watches the cluster and carries out the decisions through
`clients`.
"""
