"""The coordinator's job file.

It is reloaded when it changes, and each change becomes an input of the engine.

The file holds either a plain FederatedJob, or a job together with instructions from a supervisor
such as the operator: ``{name, namespace, uid, generation, spec, gone: "3,5", gone_cause: {reason,
message}, end: {reason, message}, exits: [{event: worker_exited, worker, ...}], continuations, code,
on_hub}``.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from pydantic import BaseModel, BeforeValidator, Field, ValidationError

from fedcore.engine.messages import ChangeSpec, EndJob, GiveUpWorker, Input, ReviveWorker
from fedcore.protocol.events import WorkerExited, WorkerGaveUp  # noqa: TC001 - pydantic reads the annotations
from fedcore.protocol.reasons import EndReason
from fedcore.spec import API_VERSION, KIND, FederatedJob
from fedcore.spec.loading import InvalidJobError, Problem, load_job, parse_job

if TYPE_CHECKING:
    from pathlib import Path


@dataclass(frozen=True, slots=True)
class JobInput:
    """The job and the supervisor's instructions."""

    job: FederatedJob
    uid: str = ""
    generation: int = 0
    gone: frozenset[int] = frozenset()
    """Indexes of workers that will not be restarted again."""
    gone_cause: tuple[EndReason, str] | None = None
    """Why the most recent of those workers will not be restarted."""
    end: tuple[EndReason, str] | None = None
    exits: tuple[WorkerExited | WorkerGaveUp, ...] = ()
    """How each worker's last process exited, for display."""
    continuations: int = 0
    """How many times the supervisor has asked to continue the run after it ended. It is read only
    at startup."""
    code: str | None = None
    """Identifies the code of the workers and the strategy, if the supervisor knows it. It is read
    only at startup."""
    on_hub: bool = False
    """Whether the supervisor is ``fedcore hub serve``. Any other job with a UID is on a cluster."""


class _End(BaseModel):
    reason: EndReason
    message: str = ""


class _Instructions(BaseModel):
    """Keys of the file besides the spec."""

    uid: str = ""
    generation: int = 0
    gone: Annotated[
        frozenset[int],
        BeforeValidator(lambda text: [index for index in str(text).split(",") if index.strip()]),
    ] = frozenset()
    gone_cause: _End | None = None
    end: _End | None = None
    exits: tuple[Annotated[WorkerExited | WorkerGaveUp, Field(discriminator="event")], ...] = ()
    continuations: int = 0
    code: str | None = None
    on_hub: bool = False


def read_job_input(path: Path) -> JobInput:
    """Read the job file.

    Raises
    ------
    InvalidJobError
        The file cannot be read or is invalid.
    """
    try:
        data = json.loads(path.read_text(encoding="utf-8")) if path.suffix == ".json" else None
    except (OSError, ValueError):
        data = None  # `load_job` reports the problem
    if not isinstance(data, dict) or "metadata" in data or "spec" not in data:
        job = load_job(path)
        unknown = [site for site in job.spec.workers.sites if site.public_key is None]
        if unknown:
            message = "required, except on a cluster, where it comes from the FederatedSite"
            raise InvalidJobError(
                [
                    Problem(path.name, None, f"publicKey of site {site.name}", message)
                    for site in unknown
                ]
            )
        return JobInput(job)
    job = parse_job(
        {
            "apiVersion": API_VERSION,
            "kind": KIND,
            "metadata": {"name": data.get("name", "")},
            "spec": data["spec"],
        },
        source=path.name,
    )
    try:
        given = _Instructions.model_validate({key: value for key, value in data.items() if value})
    except ValidationError as error:
        raise InvalidJobError(
            [
                Problem(path.name, None, ".".join(str(step) for step in found["loc"]), found["msg"])
                for found in error.errors()
            ]
        ) from None
    cause, end = (
        None if one is None else (one.reason, one.message) for one in (given.gone_cause, given.end)
    )
    return JobInput(
        job,
        given.uid,
        given.generation,
        given.gone,
        cause,
        end,
        given.exits,
        given.continuations,
        given.code,
        given.on_hub,
    )


def changes(before: JobInput, after: JobInput) -> list[Input]:
    """Return the engine's inputs for the changes of a job file."""
    inputs: list[Input] = []
    if after.job.spec != before.job.spec:
        inputs.append(ChangeSpec(after.job.spec))
    # Checked first, because the supervisor's reason is more informative.
    if after.end is not None and after.end != before.end:
        inputs.append(EndJob(*after.end))
    inputs += [ReviveWorker(index) for index in sorted(before.gone - after.gone)]
    for index in sorted(after.gone - before.gone):
        reason, message = after.gone_cause or (
            EndReason.QUORUM_UNREACHABLE,
            f"worker-{index} has no restarts left",
        )
        inputs.append(GiveUpWorker(index, message, reason))
    return inputs
