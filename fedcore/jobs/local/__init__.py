"""Run a job on this machine (``fedcore run``), with the coordinator and each worker in a process of
its own.

The processes talk over loopback, and are restarted by the same policy as pods on a cluster. Read
`runner` first.

`runs` finds, follows and stops runs. `validation` checks a job before it starts.
"""
