"""A relay aggregates the updates of many devices, and joins a job as one worker. See docs/guides/relays.md.

Read `runner` first: it combines a worker, which faces the job, with a coordinator, which faces the devices and is driven by `engine`.
"""
