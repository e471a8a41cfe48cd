"""Access to the Kubernetes API, and the credentials that the operator stores there.

Read `kubernetes_api` first, which has the requests that the other modules build on.
"""
