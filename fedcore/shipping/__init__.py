"""Ship a project to pods without building an image.

``kubectl fedjob submit`` packs the project's folder (`archive`) and reads its `requirements`. In a
pod, `unpack` unpacks the archive and installs the requirements from the administrator's
`package_index` before the worker starts.
"""
