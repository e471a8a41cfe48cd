"""The worker process: it trains on its own data, and sends weights, sample counts and metrics to
the coordinator.

Read `worker` first: its loop registers, asks for a task, has `fedcore.client` carry it out, and
delivers the result. `session` makes the calls, with retries, and `heartbeat` reports progress while
the task runs. `assembly` selects the parts that a job needs, and `main` wraps it all in a process.
"""

from fedcore._util.process.options import InvalidOptionsError
from fedcore.client.options import WorkerOptions

__all__ = ["InvalidOptionsError", "WorkerOptions"]
