"""The worker process: it trains on its own data, and sends weights, sample counts and metrics to
the coordinator.

Read `worker` first: its loop registers, and asks for one order after the other. `pipeline` takes
each order from the download to the answer, and has `fedcore.client` run the task. `session` makes
the calls after `gate` has cleared them, `retries` repeats them, and `heartbeat` reports progress
while the task runs. `assembly` selects the parts that a job needs, `extensions` are those that a
site passes in, and `main` wraps it all in a process.
"""

from fedcore._util.process.options import InvalidOptionsError
from fedcore.client.options import WorkerOptions

__all__ = ["InvalidOptionsError", "WorkerOptions"]
