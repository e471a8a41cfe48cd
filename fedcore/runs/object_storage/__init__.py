"""Runs in object storage (``s3://``): the bucket holds the run, and the run directory is a working
copy of it.

Read `manifest` first, which defines what a commit is, and then `working_copy`. See
docs/guides/storage.md.
"""
