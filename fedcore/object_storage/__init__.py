"""Runs in object storage (``s3://``): the bucket holds the run, and the run directory is a working copy of it."""
