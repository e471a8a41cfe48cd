"""Run a script as ``python train.py`` would, but connected to the worker that has started it."""

from __future__ import annotations

import os
import runpy
import sys
import threading
import traceback
from dataclasses import replace
from multiprocessing.connection import Client
from pathlib import Path

from fedcore._util.files.sync import NO_SPACE
from fedcore.integrations.scripts.messages import (
    JOB_VARIABLE,
    ScriptEnd,
    ScriptFailure,
    ScriptJob,
    ScriptReply,
)
from fedcore.integrations.scripts.project_copy import confine, explain_denial
from fedcore.integrations.scripts.script_side import link, loop
from fedcore.integrations.scripts.script_side.own_seeds import OwnSeeds
from fedcore.integrations.scripts.torchrun import reporting_refused_children
from fedcore.tasks.errors import (
    ResumeError,
    TaskRefusedError,
    TaskSetupError,
    describe_error,
    format_frames,
    is_out_of_device_memory,
)
from fedcore.tasks.seeds import SeedSecret, seeded


def main() -> None:
    """Run the script, and tell the worker how it has ended."""
    job = ScriptJob.from_json(os.environ.pop(JOB_VARIABLE))
    # A baseline or an export may write only to the listed folders.
    if job.writable:
        confine(job.writable)
    _end_with_worker()

    # Connect to the worker, which expects this process's rank as the first message.
    connection = Client(job.socket, "AF_UNIX")
    rank = int(os.environ["RANK"]) if job.processes > 1 else 0
    connection.send((ScriptReply.DONE, rank))
    link.attach(job, connection)

    # Run the script as ``python script.py`` would, but with seeded random generators.
    sys.argv = job.argv
    # The script's folder takes the place of the working directory, which ``python -m`` has added.
    if not sys.flags.safe_path:
        del sys.path[0]
    sys.path.insert(0, str(Path(job.argv[0]).resolve().parent))
    secret = None
    if job.seed_secret:
        secret = SeedSecret(lambda: job.seed_secret, job.always_secret)
    try:
        with (
            seeded(
                "script", job.seed, 0 if job.shares_seed else rank, secret=secret, is_setup=True
            ),
            reporting_refused_children(),
        ):
            is_first_process = job.index == 0 and rank == 0
            if job.shares_seed and not is_first_process:
                link.process.seeds = OwnSeeds("loop", job.seed, job.index, rank)
            end = _run_script(job.argv[0])
    except BaseException as error:  # noqa: BLE001 - user code
        # The user of an export sees this output, and a refusal needs no traceback.
        is_refused_export = job.is_export and isinstance(error, TaskRefusedError)
        if not is_refused_export and not isinstance(error, ResumeError):
            traceback.print_exc()
        failure = replace(_describe_failure(error, job), frames=format_frames(error))
        connection.send((ScriptReply.FAILED, failure))
        sys.exit(1)
    connection.send((ScriptReply.ENDED, end))


def _run_script(path: str) -> ScriptEnd:
    try:
        runpy.run_path(path, run_name="__main__")
    except SystemExit as error:
        if error.code:
            raise
    finally:
        script_loop = loop.current_loop()
        if script_loop is not None:
            script_loop.close()  # nothing may interrupt or follow this process's last message
    return ScriptEnd() if script_loop is None else script_loop.describe_end()


def _describe_failure(error: BaseException, job: ScriptJob) -> ScriptFailure:
    if isinstance(error, TaskSetupError):
        is_refusal = isinstance(error, TaskRefusedError)
        cannot_resume = isinstance(error, ResumeError)
        return ScriptFailure(error.message, error.detail, is_refusal, cannot_resume)
    message = describe_error(error)
    if isinstance(error, OSError) and error.errno in NO_SPACE:
        message += ": the worker's disk is full; free some space, or enlarge its volume"
    if job.writable and (remedy := explain_denial(error, is_export=job.is_export)):
        # Another attempt would be denied too.
        return ScriptFailure(message + remedy, str(error), is_refusal=True)
    if isinstance(error, ModuleNotFoundError):
        return ScriptFailure(message, str(error), missing_module=error.name or "")
    return ScriptFailure(
        message, str(error), is_out_of_device_memory=is_out_of_device_memory(error)
    )


def _end_with_worker() -> None:
    """Exit when the worker closes this process's standard input, as it also does by dying."""
    lifeline = os.dup(0)
    with Path(os.devnull).open("rb") as empty:
        os.dup2(empty.fileno(), 0)

    def wait() -> None:
        os.read(lifeline, 1)
        os._exit(1)

    threading.Thread(target=wait, name="fedcore-lifeline", daemon=True).start()


if __name__ == "__main__":
    main()
