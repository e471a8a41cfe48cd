"""Run a job on this machine, with a process for the coordinator and for each worker.

The processes talk over loopback, and are restarted by the same policy as pods on a cluster. Read
`runner` first.

`plan` and `validation` check a job before it starts. `backend` controls runs from other processes;
it starts them with `launch`, and finds them with `runs`.
"""
