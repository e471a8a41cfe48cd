# Values with which the site confines code on a cluster without user namespaces. There, only a
# privileged container has a /proc in which bubblewrap can start. The site still runs as a user
# without capabilities, but whoever becomes root in this pod controls the node.
# Prefer sandbox-user-namespace.yaml. See docs/explanation/sandbox.md.
securityContext:
  privileged: true
  allowPrivilegeEscalation: true       # Kubernetes requires this of a privileged container
  seccompProfile: {type: Unconfined}   # in place of the pod's profile, which forbids new namespaces
