"""The coordinator's files: checkpoints, masked sums and received updates.

Read `checkpoints` first. A restart resumes from them and from the event log, and `lost_work`
reconciles the two. `spool` holds uploads until they are aggregated. `bucket_storage` mirrors the
run to object storage.
"""
