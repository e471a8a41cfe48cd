"""The names of the files and folders in a run directory. See docs/reference/run-directory.md."""

JOB = "job.yaml"
JOB_INPUT = "job-input.json"
"""Input for a running coordinator: the spec, workers that will not return, and a request to end the
job."""
COMMAND_LINE = "command.json"
"""Arguments and working directory of ``fedcore run``."""
TASK_CHECKSUM = "task.sha256"
"""Checksum of the code with which ``fedcore.run`` started the run."""
EVENTS = "events.jsonl"
ROUNDS = "rounds.csv"
UPDATES = "updates.csv"
SUMMARY = "summary.json"
MODEL = "model.safetensors"
BEST_MODEL = "best.safetensors"
VERSIONS = "versions"
RETAINED = "retained"
"""Folder in `VERSIONS` for older global models that are still needed, such as the best one."""
RESULTS = "results"
"""Folder for the files that a strategy writes."""
SPOOL = "spool"
SUM = "masked-sum"
LEDGER = "privacy.ledger"
LOGS = "logs"
STATE = "state"
PLOTS = "plots"
REPORT = "report.html"
SITE_REPORT = "report.json"
"""A site's own results, in its folder for a job."""
HUB_JOBS = "jobs"
"""The folder of a hub that has the run directories of its jobs."""


def worker_name(index: int) -> str:
    """Return the name of the local worker at an index, which is also that of its log and its state
    folder.
    """
    return f"worker-{index}"
