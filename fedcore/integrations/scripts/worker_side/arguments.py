"""What a script is started with: its arguments, and the facts about its job."""

from __future__ import annotations

import hashlib
import json
import math
import random
import shlex
from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore.integrations.scripts.messages import ScriptJob
from fedcore.integrations.scripts.torchrun import requested_processes
from fedcore.tasks.code_digest import hash_code
from fedcore.tasks.context import HOW_TO_GIVE_DATA
from fedcore.tasks.errors import TaskSetupError
from fedcore.tasks.seeds import current_secret

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.tasks.context import Context

_ROUNDING = 1e-9
_IF_MISSING = {
    "{epochs}": "the job has workload.steps, or the coordinator has not sent its length",
    "{steps}": "the job has no workload.steps",
    "{data}": HOW_TO_GIVE_DATA,
}


def describe_job(path: str, context: Context, files: Path) -> ScriptJob:
    """Return what a script is started with, except for the socket, which is new in each start."""
    arguments = shlex.split(context.parameters.get("args", ""))
    argv = [path] + [_substitute(argument, context) for argument in arguments]
    processes = requested_processes(context.parameters)
    job = ScriptJob(
        socket="",
        argv=argv,
        seed=random.getrandbits(63),  # the worker has seeded this generator
        index=context.index,
        replicas=context.replicas,
        processes=processes or 1,
        terms=context.terms,
        files=str(files),
        data=None if context.data_dir is None else str(context.data_dir.absolute()),
        is_told_length=any("{epochs}" in word or "{steps}" in word for word in arguments),
        uses_torchrun=processes is not None,
        evaluate_only=context.evaluate_only,
        shares_seed=context.run_rules.shares_seed,
        needs_samples=context.run_rules.needs_samples,
        sum_threshold=context.sums.threshold,
    )
    secret = current_secret()
    if secret is None:
        return job
    shares_seed = job.shares_seed and not secret.always
    return replace(
        job, seed_secret=secret.read(), always_secret=secret.always, shares_seed=shares_seed
    )


def identify_script(folder: Path, argv: list[str]) -> str:
    """Return a checksum of a script, of the project's modules that it imports, and of ``argv``."""
    try:
        files = hash_code(argv[0], folder)
    except ValueError:
        files = {}  # the script's own import reports a file that cannot be read
    return hashlib.sha256(json.dumps([files, argv], sort_keys=True).encode()).hexdigest()


def _substitute(argument: str, context: Context) -> str:
    """Return an argument with values in place of placeholders such as ``{index}``."""
    values: dict[str, object] = {
        "{index}": context.index,
        "{replicas}": context.replicas,
        "{seed}": context.seed,
    }
    if "{state}" in argument:
        values["{state}"] = context.state_dir.absolute()
    if context.terms.total_epochs is not None:
        values["{epochs}"] = math.ceil(context.terms.total_epochs - _ROUNDING)
    if context.terms.total_steps is not None:
        values["{steps}"] = context.terms.total_steps
    if context.data_dir is not None:
        values["{data}"] = context.data_dir.absolute()

    for name, advice in _IF_MISSING.items():
        if name in argument and name not in values:
            raise TaskSetupError(
                f"task.script.args uses {name}, but this worker has no value for it: {advice}"
            )
    for name, value in values.items():
        argument = argument.replace(name, str(value))
    return argument
