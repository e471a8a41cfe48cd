"""The coordinator's files: checkpoints, the event log, and received updates.

Read `checkpoints` and `event_log` first: together they are what a restart resumes from, and
`recovery` reconciles them. `spool` holds uploads until they are aggregated. `bucket_storage`
mirrors the run to object storage.
"""
