"""The operator's process: everything with I/O around `fedcore_operator.controller`.

Read `reconciler` first. `watches` keep the `cache` up to date and add changed jobs to the
`work_queue`. The reconciler takes a job from the queue, asks the controller what to do, and has the
`executor` do it.
"""
