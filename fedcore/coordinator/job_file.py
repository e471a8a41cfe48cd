"""The coordinator's job file.

It is reloaded when it changes, and each change becomes an input of the engine.

The file holds either a plain FederatedJob, or a job together with instructions from a supervisor
such as the operator: ``{name, namespace, uid, generation, spec, gone: "3,5", gone_cause: {reason,
message}, end: {reason, message}, first_attempts: {"3": 2}, continuations, code, start_model}``.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import BeforeValidator, FailFast, Field, InstanceOf, TypeAdapter, ValidationError

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.installation import ExtensionError, load_extension
from fedcore._util.json_size import has_more_values
from fedcore._util.process.log import log_event
from fedcore.engine.inputs_and_effects import (
    ChangeSpec,
    EndJob,
    GiveUpWorker,
    Input,
    RefuseEarlierAttempts,
    ReviveWorker,
)
from fedcore.protocol.messages import MAX_WORKERS
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.start_model import ModelLocation  # noqa: TC001 - pydantic reads the annotations
from fedcore.spec import API_VERSION, KIND, FederatedJob
from fedcore.spec.loading import InvalidJobError, Problem, load_job, parse_job
from fedcore.spec.loading.errors import invalid_file

if TYPE_CHECKING:
    from pathlib import Path

MAX_INPUT_BYTES = 4 * 2**20
"""A job file has up to 1 MiB, and a hub indents it and adds the defaults."""
MAX_INPUT_VALUES = 120_000
"""Those of the largest job file, and room for its defaults and the supervisor's instructions."""


def _split_indexes(text: object) -> list[str]:
    if str(text).count(",") > MAX_WORKERS:
        raise ValueError(f"lists more than {MAX_WORKERS} workers")
    return [index for index in str(text).split(",") if index.strip()]


@dataclass(frozen=True, slots=True)
class SupervisorCause:
    """Why the supervisor ends the job, or gives up a worker."""

    reason: EndReason
    message: str = ""


@dataclass(frozen=True, slots=True)
class JobInput:
    """The job and the supervisor's instructions."""

    job: InstanceOf[FederatedJob]
    uid: str = ""
    generation: int = 0
    gone: Annotated[frozenset[int], FailFast(), BeforeValidator(_split_indexes)] = frozenset()
    """Indexes of workers that will not be restarted again."""
    gone_cause: SupervisorCause | None = None
    """Why the most recent of those workers will not be restarted."""
    end: SupervisorCause | None = None
    first_attempts: Annotated[dict[int, int], Field(max_length=MAX_WORKERS)] = field(
        default_factory=dict
    )
    """By index, the attempt before which a worker must be refused, because it gets a new disk."""
    continuations: int = 0
    """How many times the supervisor has asked to continue the run after it ended. It is read only
    at startup."""
    code: str | None = None
    """Identifies the code of the workers and the strategy, if the supervisor knows it. It is read
    only at startup."""
    start_model: ModelLocation | None = None
    """The model that ``task.initialWeights`` means, if that names a URL or a job. It is read only
    at startup."""


_JOB_INPUT = TypeAdapter(JobInput)


class JobFile:
    """The job file, and its latest valid content in ``current``. Raises like `read_job_input`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # Take the fingerprint first, so that a change while the file is read is not missed.
        self._fingerprint = fingerprint(path)
        self.current = _read_runnable_job(path)

    def reload(self) -> bool:
        """Read the file again if it has changed, and return whether ``current`` was replaced."""
        latest = fingerprint(self._path)
        if latest == self._fingerprint:
            return False
        self._fingerprint = latest
        try:
            self.current = _read_runnable_job(self._path)
        except (InvalidJobError, OSError, ValueError) as error:
            log_event("job_file_ignored", error=str(error))
            return False
        return True


def _read_runnable_job(path: Path) -> JobInput:
    """Read the job file, and refuse a job that needs the studies if they are not installed."""
    job_input = read_job_input(path)
    if job_input.job.spec.needs_studies:
        try:
            load_extension("a job with sites or a study")
        except ExtensionError as error:
            raise InvalidJobError([Problem(path.name, None, "spec", str(error))]) from None
    return job_input


def read_job_input(path: Path) -> JobInput:
    """Read the job file.

    Raises
    ------
    InvalidJobError
        The file cannot be read or is invalid.
    """
    data = _read_supervisor_json(path)
    if data is None:
        return JobInput(_load_plain_job(path))
    manifest = {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {"name": data.get("name", "")},
        "spec": data["spec"],
    }
    job = parse_job(manifest, source=path.name)
    return _parse_input(data | {"job": job}, path)


def _read_supervisor_json(path: Path) -> dict[str, Any] | None:
    """Return the content of a file in a supervisor's format, or None for any other file."""
    if path.suffix != ".json":
        return None
    try:
        data = json.loads(_read_bounded_json(path))
    except (OSError, ValueError, RecursionError):
        return None  # `load_job` reports the problem
    # A plain FederatedJob has metadata.
    if isinstance(data, dict) and "spec" in data and "metadata" not in data:
        return data
    return None


def _read_bounded_json(path: Path) -> str:
    """Return the text of a JSON file, or raise `InvalidJobError` if it is too costly to parse."""
    with path.open("rb") as file:
        content = file.read(MAX_INPUT_BYTES + 1)
    if len(content) > MAX_INPUT_BYTES:
        raise invalid_file(path.name, f"larger than {MAX_INPUT_BYTES // 2**20} MiB")
    text = content.decode()
    if has_more_values(text, MAX_INPUT_VALUES):
        raise invalid_file(path.name, f"more than {MAX_INPUT_VALUES} values")
    return text


def _load_plain_job(path: Path) -> FederatedJob:
    job = load_job(path)
    message = "required, except on a cluster, where it comes from the FederatedSite"
    problems = [
        Problem(path.name, None, f"publicKey of site {site.name}", message)
        for site in job.spec.workers.sites
        if site.public_key is None
    ]
    if problems:
        raise InvalidJobError(problems)
    return job


def _parse_input(data: dict[str, Any], path: Path) -> JobInput:
    # An empty value stands for the default.
    fields = {key: value for key, value in data.items() if value}
    try:
        return _JOB_INPUT.validate_python(fields)
    except ValidationError as error:
        problems = []
        for detail in error.errors():
            location = ".".join(str(step) for step in detail["loc"])
            problems.append(Problem(path.name, None, location, detail["msg"]))
        raise InvalidJobError(problems) from None


def changes(before: JobInput, after: JobInput) -> list[Input]:
    """Return the engine's inputs for the changes of a job file."""
    inputs: list[Input] = []
    if after.job.spec != before.job.spec:
        inputs.append(ChangeSpec(after.job.spec))
    # The end comes before workers are given up, because its reason is more informative.
    if after.end is not None and after.end != before.end:
        inputs.append(EndJob(after.end.reason, after.end.message))
    for index, attempt in sorted(after.first_attempts.items() - before.first_attempts.items()):
        inputs.append(RefuseEarlierAttempts(index, attempt))
    inputs += [ReviveWorker(index) for index in sorted(before.gone - after.gone)]
    for index in sorted(after.gone - before.gone):
        default = SupervisorCause(
            EndReason.QUORUM_UNREACHABLE, f"worker-{index} has no restarts left"
        )
        cause = after.gone_cause or default
        inputs.append(GiveUpWorker(index, cause.message, cause.reason))
    return inputs
