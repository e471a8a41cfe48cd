# Values with which the site confines code in a pod that has a user namespace of its own.
# The pod stays non-root and without capabilities. See docs/explanation/sandbox.md.
hostUsers: false                       # Kubernetes requires this for procMount
securityContext:
  procMount: Unmasked                  # the kernel mounts a new /proc only if no part of the old one is covered
  seccompProfile: {type: Unconfined}   # the default profile forbids new namespaces
  appArmorProfile: {type: Unconfined}  # the default profile forbids mounts
