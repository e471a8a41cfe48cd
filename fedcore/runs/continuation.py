"""Continue a run: check that a job may use its directory, and remove the run's end.

A run can only be continued by the same job.
"""

from __future__ import annotations

import os
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, Any, BinaryIO, Literal

from fedcore._util.files.sync import sync_file
from fedcore._util.text import count
from fedcore.protocol.events import (
    Event,
    RunContinued,
    RunFinished,
    current_time,
)
from fedcore.protocol.reasons import EARLY_STOPS, EndReason, Phase
from fedcore.protocol.run_files import (
    EVENTS,
    JOB,
    SUMMARY,
    VERSIONS,
)
from fedcore.protocol.strategy import NOTES
from fedcore.runs.event_reader import count_continuations, read_end, read_event, read_events
from fedcore.runs.formats.migration import check_format, migrate_run
from fedcore.runs.model_files import keep_ended_models, read_checkpoint_state
from fedcore.runs.stored_job import load_stored_job
from fedcore.spec.immutability import DEFINING_PARTS, FIXED_EVALUATION
from fedcore.spec.loading import InvalidJobError
from fedcore.spec.sections.task import CHANGEABLE_TASK_FIELDS
from fedcore.spec.status import Resumption
from fedcore.version import build_version

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.spec import FederatedJob, Spec


_TIME_LIMITS = {"strategy": {"timeout_seconds"}, "task": set(CHANGEABLE_TASK_FIELDS)}
"""Fields of the spec's defining parts that may change, because they do not affect the result."""
_MORE_ROUNDS = "resume it with more rounds (--rounds)"


class RunMismatchError(Exception):
    """The directory contains a run that this job cannot resume.

    Attributes
    ----------
    path : Path
        The run directory.
    problem : str
        What it contains, as in ``a run that has completed its 3 rounds``.
    remedy : str
        The change that would let the job continue the run; empty if there is none.
    """

    def __init__(self, path: Path, problem: str, remedy: str = "") -> None:
        super().__init__(path, problem)
        self.path = path
        self.problem = problem
        self.remedy = remedy

    def __str__(self) -> str:
        return self.describe(str(self.path), "directory")

    def describe_problem(self, location: str) -> str:
        """Say what is wrong with the run at ``location``, which is a path or a URL."""
        return f"{location} contains {self.problem}"

    def describe(self, location: str, kind: Literal["directory", "prefix"]) -> str:
        """Say what is wrong with the run at ``location``, and what to do."""
        advice = f"start a new run in another {kind}"
        if self.remedy:
            advice = f"{self.remedy}, or {advice}"
        return f"{self.describe_problem(location)}; {advice}"


class RunCompleteError(RunMismatchError):
    """The directory contains a run of this job that has succeeded, and would not train further."""


class RunUnreadableError(RunMismatchError):
    """The job file of the run cannot be loaded.

    ``error`` is the loader's error. ``writer`` is the version of FedCore that wrote the run, or
    empty if that is this version or unknown.
    """

    def __init__(self, path: Path, error: InvalidJobError, writer: str = "") -> None:
        super().__init__(path, str(error))
        self._problems = error.problems
        self.writer = writer

    def describe_problem(self, location: str) -> str:
        """Say why the job file at ``location`` cannot be loaded."""
        # The loader names the file that it has read, which may be a temporary copy.
        file = f"{location}/{JOB}"
        problem = "\n".join(str(replace(problem, file=file)) for problem in self._problems)
        if not self.writer:
            return f"{file} is invalid, so this run cannot be resumed: {problem}"
        return (
            f"{location} was written by FedCore {self.writer}, and FedCore {build_version()} "
            f"cannot read its job: {problem}\nContinue it with the former, or start a new run with "
            "its latest model as task.initialWeights"
        )

    def describe(self, location: str, kind: Literal["directory", "prefix"]) -> str:  # noqa: ARG002
        """Return the problem, which includes any advice."""
        return self.describe_problem(location)


def check_same_run(job: FederatedJob, path: Path) -> None:
    """Check that a run directory is new, or has a run that this job can continue.

    Raises
    ------
    RunMismatchError
        The job cannot be run there.
    StoredFormatError
        The run's format is unknown.
    """
    check_format(path)
    end = read_end(path)
    if end is None and not (path / JOB).exists():
        return
    before = check_same_job(job, path)
    if end is not None and end.phase is Phase.SUCCEEDED:
        _check_trains_further(before.spec, job.spec, end, path)


def _check_trains_further(before: Spec, spec: Spec, end: RunFinished, path: Path) -> None:
    """Raise `RunCompleteError` unless ``spec`` lets a run that has succeeded train further.

    ``before`` is the spec with which the run in ``path`` has reached its ``end``.
    """
    obstacle = _lasting_obstacle(spec, path)
    if obstacle:
        raise RunCompleteError(path, obstacle)

    if end.reason in EARLY_STOPS:
        # The settings of the rule that stopped the run must change, or it would stop again at once.
        rule_fields = EARLY_STOPS[end.reason]
        get_rule = attrgetter(*rule_fields)
        if get_rule(spec.evaluation) == get_rule(before.evaluation):
            raise RunCompleteError(
                path,
                f"a run that has stopped early ({end.reason})",
                f"resume it with another evaluation.{rule_fields[0]}",
            )
    elif spec.rounds <= before.rounds:
        raise RunCompleteError(
            path,
            f"a run that has completed its {count(before.rounds, 'round')}",
            _MORE_ROUNDS,
        )


def _lasting_obstacle(spec: Spec, path: Path) -> str:
    """Describe a run that has succeeded if no change can extend it; otherwise return nothing."""
    # A private run cannot be extended, because its noise was calibrated for the planned rounds.
    if spec.privacy is not None:
        return "a run that has used the privacy budget that was planned for it"
    strategy_notes = _read_latest_state(path).get(NOTES, {})
    final_message = strategy_notes.get("done")  # None until the strategy has finished
    return "" if final_message is None else "a run that its strategy has completed"


def find_resumption(path: Path) -> Resumption:
    """Return whether and how the run in a directory can go on, by the rules of `check_same_run`."""
    end = read_end(path)
    if end is not None and end.reason == EndReason.DIVERGED:
        return Resumption(
            reason="NotAdvised", message="more rounds would start from its diverged model"
        )
    if end is None or end.phase is not Phase.SUCCEEDED:
        return Resumption(reason="Possible")
    try:
        spec = load_stored_job(path).spec
    except InvalidJobError:
        return Resumption(reason="Impossible", message=f"its {JOB} cannot be read")

    obstacle = _lasting_obstacle(spec, path)
    if obstacle:
        return Resumption(reason="Impossible", message=f"this is {obstacle}")
    if end.reason in EARLY_STOPS:
        field = EARLY_STOPS[end.reason][0]
        message = f"to train further, change evaluation.{field} and resume the job"
        return Resumption(reason="NeedsChange", message=message)
    # An evaluation has no rounds, and a built-in analysis chooses its own.
    if spec.rounds == 0 or spec.task.analysis is not None:
        return Resumption(reason="NotAdvised")
    return Resumption(reason="NeedsMoreRounds")


def _read_latest_state(path: Path) -> dict[str, Any]:
    """Return the JSON file of the latest checkpoint; nothing if it cannot be read."""
    try:
        return read_checkpoint_state(max((path / VERSIONS).glob("*.json")))
    except (OSError, ValueError):
        return {}


def check_same_job(job: FederatedJob, path: Path) -> FederatedJob:
    """Check that the run in a directory belongs to this job, and return the job of its last start.

    Raises
    ------
    RunMismatchError
        It belongs to another job, or its job file cannot be read.
    """
    try:
        before = load_stored_job(path)
    except InvalidJobError as error:
        # If another version of FedCore wrote the run, that is the likely cause, so name the
        # version.
        state = _read_latest_state(path)
        if state and state["fedcore"] != build_version():
            raise RunUnreadableError(path, error, writer=state["fedcore"]) from error
        raise RunUnreadableError(path, error) from error

    if before.metadata.name != job.metadata.name:
        raise RunMismatchError(
            path, f'a run of "{before.metadata.name}", not of "{job.metadata.name}"'
        )

    changes = _forbidden_changes(before, job)
    if changes:
        only_lacks_rounds = len(changes) == 1 and job.spec.rounds < before.spec.rounds
        remedy = _MORE_ROUNDS if only_lacks_rounds else "undo the change"
        problem = f"a run of this job with a different {' and '.join(changes)}"
        raise RunMismatchError(path, problem, remedy)
    return before


def _forbidden_changes(before: FederatedJob, job: FederatedJob) -> list[str]:
    """Return the fields that differ between two jobs, but must stay the same during a run."""
    spec = job.spec
    has_other_replicas = spec.workers.replicas != before.spec.workers.replicas
    changes = [
        f"spec.{part}"
        for part in DEFINING_PARTS
        if _without_time_limits(before.spec, part) != _without_time_limits(spec, part)
    ]
    if spec.strategy is not None and spec.clients != before.spec.clients:
        changes.append("spec.workers.replicas (the strategy knows the number of clients)")
    for field_path in FIXED_EVALUATION:
        get_field = attrgetter(field_path)
        if get_field(before) != get_field(job):
            changes.append(field_path)
    if spec.workers.evaluators and has_other_replicas:
        changes.append("spec.workers.replicas (it defines the indexes of the evaluators)")
    if spec.masking != before.spec.masking:
        changes.append("spec.security.secureAggregation")
    if spec.masking is not None and has_other_replicas:
        changes.append("spec.workers.replicas (it defines the secure aggregation groups)")
    if spec.rounds < before.spec.rounds:
        changes.append(f"spec.rounds (can only be increased, from {before.spec.rounds})")
    return changes


def _without_time_limits(spec: Spec, part: str) -> object:
    value = getattr(spec, part)
    if value is None or part not in _TIME_LIMITS:
        return value
    return value.model_dump(exclude=_TIME_LIMITS[part])


def reopen_run(run_dir: Path, continuations: int = 0) -> None:
    """Replace the end of a run by ``run_continued``, so that it looks like an interrupted run.

    The caller holds the directory's lock. ``continuations`` is the number of times that the user
    has asked to continue the job. A run without an end is left as it is, unless that number is
    higher than the one in its log.

    In any case, the directory gets the newest format; see `migrate_run` for the errors.
    """
    migrate_run(run_dir)
    end = read_end(run_dir)
    logged_continuations = count_continuations(run_dir)
    if end is None and continuations <= logged_continuations:
        return
    if end is not None:
        keep_ended_models(run_dir)
    # `resume` numbers the starts of the coordinator. Sites compare this number, so it must not
    # decrease when the end of the log is cut off.
    resume = max((event.resume for event in read_events(run_dir / EVENTS)), default=0)
    (run_dir / SUMMARY).unlink(missing_ok=True)

    # No mode of `open` both creates a file and allows writing in the middle of it.
    descriptor = os.open(run_dir / EVENTS, os.O_RDWR | os.O_CREAT, 0o666)
    with os.fdopen(descriptor, "rb+") as file:
        last_before_end, end_offset = _find_end(file)
        continuations = max(continuations, logged_continuations)
        continued = _continuation_event(end, last_before_end, resume, continuations)
        # Cut the log off where its end event begins, and write the new event there.
        file.seek(end_offset)
        file.truncate()
        file.write(continued.to_line())
        file.flush()
        sync_file(file.fileno())


def _find_end(log: BinaryIO) -> tuple[Event | None, int]:
    """Return the last event before the run's end or an incomplete line, and that line's offset."""
    last = None
    offset = 0
    for line in log:
        event = read_event(line)
        if isinstance(event, RunFinished) or not line.endswith(b"\n"):
            break
        if event is not None:
            last = event
        offset += len(line)
    return last, offset


def _continuation_event(
    end: RunFinished | None, last: Event | None, resume: int, continuations: int
) -> RunContinued:
    """Return the ``run_continued`` event that replaces the run's ``end`` and follows ``last``.

    It keeps the reason, the message and the byte totals of the end, which is removed from the log.
    """
    now = current_time()
    fields: dict[str, Any] = {"seq": 0}
    if last is not None:
        fields["seq"] = last.seq + 1
        fields["paused_s"] = (now - last.time).total_seconds()
    if end is not None:
        fields["reason"] = end.reason
        fields["message"] = end.message
        # Each coordinator process counts bytes from 0. Keep the totals only if the last process
        # wrote the end, and not if a later process was started just to deliver the model.
        if end.resume == resume:
            fields["bytes_sent"] = end.bytes_sent
            fields["bytes_received"] = end.bytes_received
    return RunContinued(time=now, resume=resume, continuations=continuations, **fields)
