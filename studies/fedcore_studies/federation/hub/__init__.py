"""A hub that outlasts its jobs, without Kubernetes; see docs/guides/hub.md.

Commands and the server share only a directory (`directory`, `jobs`, `studies`), so the port for
sites (`server`) has no way to submit or stop a job. `readiness` says whether a job can run, and
`scheduler` chooses the next one and starts its coordinator.
"""
