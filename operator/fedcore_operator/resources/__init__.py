"""Manifests of the Kubernetes objects that a job needs, as pure functions of the job and the
operator's settings.

Read `pods` first. Most other modules build one more kind of object, or one part of a pod.
"""
