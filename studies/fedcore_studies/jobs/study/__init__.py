"""`fedcore_studies.Study`. Read `session` first.

`calls` turns a call into a job and remembers it, `local_tables` stands in for the sites on this
machine, and `results` is what a call returns.
"""
