"""Find the model that ``fedcore predict`` or ``fedcore export`` names."""

from __future__ import annotations

from pathlib import Path

from fedcore._util.text import printable
from fedcore.cli.error_output import fail
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.runs import find_model, find_or_copy_run
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.run_files import EVENTS, MODEL, SITE_REPORT
from fedcore.spec.loading import InvalidJobError

REFUSALS = (ImportError, OSError, ValueError, InvalidJobError, JobError)


def locate_model(run: str, *, best: bool) -> Path:
    """Return the model's file, given that file, a site's job folder, or a run."""
    path = Path(run)
    has_model = (path / MODEL).exists()
    # A run directory has a model too, but a site's folder has no events.
    is_site_folder = (has_model or (path / SITE_REPORT).exists()) and not (path / EVENTS).exists()
    is_run = not path.is_file() and not is_site_folder
    if is_run:
        return find_model(find_or_copy_run(run, TerminalMessenger()), best=best)
    if best:
        raise ValueError(f"--best needs a run directory, which {run} is not")
    if path.is_file():
        return path
    if not has_model:
        raise ValueError(
            f"this site has not received a model; {path / SITE_REPORT} says how the job ended"
        )
    return path / MODEL


def refuse(error: Exception) -> int:
    """Print an error, and return the exit code."""
    # The message may quote the table or the model, which come from others.
    lines = map(printable, str(error).splitlines())
    return fail("\n".join(lines))
