"""Run a job's code on another machine, such as a node of a Slurm cluster (docs/guides/slurm.md).

The worker stays with the site's key and its gate. Through the policy's launcher, it starts a
*keeper*, which starts and watches the child there. One such start is an *allocation*.

- `task` is the worker's stand-in for the task. It gets a new allocation whenever it needs one.
- `process` is the worker's end of one allocation, and `keeper` is the other end.
- `line` is all that passes between those two.
- `records` lets the site's agent see who is queued, and cancel what a dead worker has left.
- `slurm` has all that is specific to Slurm.
"""
