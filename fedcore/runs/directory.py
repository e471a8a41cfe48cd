"""Run directories: atomic writes, locks, and which directory a job may use.

A directory has one writer at a time. Locks are released when their process exits, even after a
crash. A run can only be continued by the same job.
"""

from __future__ import annotations

import csv
import filecmp
import json
import os
import re
import shutil
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar, overload

from fedcore._util.files.checksums import checksum_file, load_checked
from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import copy_atomically, link_or_copy, sync_file, write_atomically
from fedcore._util.text import count
from fedcore.aggregation.tensors.request import REQUEST, model_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.protocol.events import (
    Event,
    ModelDelivered,
    ResultsDelivered,
    ResultsPromised,
    RunContinued,
    RunFinished,
    RunStarted,
    WorkerRegistered,
    current_time,
    format_time,
    parse_event,
)
from fedcore.protocol.reasons import EARLY_STOPS, Phase
from fedcore.protocol.run_files import (
    BEST_MODEL,
    EVENTS,
    JOB,
    LOGS,
    MODEL,
    RETAINED,
    ROUNDS,
    SUMMARY,
    UPDATES,
    VERSIONS,
)
from fedcore.protocol.strategy import NOTES
from fedcore.runs.csv_tables import ROUND_COLUMNS, UPDATE_COLUMNS, TableRow, Tables
from fedcore.runs.state import RunState
from fedcore.spec.immutability import DEFINING_PARTS, FIXED_EVALUATION
from fedcore.spec.loading import InvalidJobError, dump_job, load_job
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path
    from types import TracebackType
    from typing import Self, TextIO

    from fedcore.spec import FederatedJob, Spec

_EventT = TypeVar("_EventT", bound=Event)

COORDINATOR_LOCK = ".lock"
RUNNER_LOCK = "runner.lock"


class RunDirectoryLockedError(Exception):
    """Another process is using this run directory."""


def lock_run_dir(run_dir: Path, name: str = COORDINATOR_LOCK) -> int:
    """Lock a run directory for this process. Return the descriptor that holds the lock.

    Raises
    ------
    RunDirectoryLockedError
        Another process has locked it.
    """
    descriptor = lock_file(run_dir / name)
    if descriptor is None:
        raise RunDirectoryLockedError(f"{run_dir} is locked: another run is using it")
    return descriptor


def name_process(run_dir: Path, lock: str = COORDINATOR_LOCK) -> None:
    """Write the PID of this process, which runs the job, into a lock file that it holds.

    `find_process` reads it.
    """
    (run_dir / lock).write_text(str(os.getpid()), "ascii")


def find_process(run_dir: Path) -> int | None:
    """Return the ID of the process that runs a job in this directory, or None if the run has ended.

    That process is ``fedcore run`` or a standalone coordinator. The lock is not probed, because
    that could disturb a starting run.
    """
    import psutil  # coordinators and workers do not need it

    for name in (RUNNER_LOCK, COORDINATOR_LOCK):
        lock = run_dir / name
        with suppress(OSError, ValueError, psutil.Error):
            process = int(lock.read_text("ascii"))
            for file in psutil.Process(process).open_files():
                with suppress(OSError):
                    if lock.samefile(file.path):
                        return process
    return None


def new_run_dir(base: Path, job_name: str, now: datetime) -> Path:
    """Create ``<base>/<UTC yyyymmdd-hhmmss>-<job>``, with a number appended if it
    already exists.
    """
    stem = f"{now.astimezone(UTC):%Y%m%d-%H%M%S}-{job_name}"
    base.mkdir(parents=True, exist_ok=True)
    number = 1
    while True:
        path = base / (stem if number == 1 else f"{stem}-{number}")
        try:
            path.mkdir(mode=0o700)
        except FileExistsError:
            number += 1
        else:
            return path


@overload
def read_events(
    path: Path, kind: type[_EventT], /, *, size_bytes: int | None = None
) -> Iterator[_EventT]: ...
@overload
def read_events(
    path: Path, /, *kinds: type[Event], size_bytes: int | None = None
) -> Iterator[Event]: ...
def read_events(
    path: Path, /, *kinds: type[Event], size_bytes: int | None = None
) -> Iterator[Event]:
    """Yield the events of an events.jsonl, without incomplete or damaged lines.

    A missing file has no events.

    With ``kinds``, only those are read, which is much faster. ``size_bytes`` limits the reading to
    the start of the file.
    """
    wanted = re.compile(
        "|".join(f'"{kind.model_fields["event"].default}"' for kind in kinds).encode()
    )
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return
    with file:
        position = 0
        for line in file:
            position += len(line)
            if size_bytes is not None and position > size_bytes:
                return
            if wanted.search(line) and isinstance(event := read_event(line), kinds or Event):
                yield event


def read_event(line: bytes) -> Event | None:
    """Return the event of a line, or None if the line is incomplete or damaged."""
    try:
        return parse_event(line) if line.endswith(b"\n") else None
    except ValueError:
        return None


def read_run_id(run_dir: Path) -> str:
    """Return the id of the run in a directory; an empty string if none has started."""
    return next((event.run_id for event in read_events(run_dir / EVENTS, RunStarted)), "")


def read_end(run_dir: Path) -> RunFinished | None:
    """Return how a run has succeeded or failed; None if it is new, running or interrupted."""
    if ends := list(read_events(run_dir / EVENTS, RunFinished)):
        return ends[-1]
    try:  # the disk may have been too full for the last event, but not for the summary
        end = RunFinished.model_validate_json((run_dir / SUMMARY).read_bytes())
    except (FileNotFoundError, ValueError):
        return None
    return end if end.phase in {Phase.SUCCEEDED, Phase.FAILED} else None


def find_undelivered(run_dir: Path) -> set[str]:
    """Return the sites that were away when the run succeeded, and have not received its final model
    since.
    """
    end = read_end(run_dir)
    if end is None or end.phase is not Phase.SUCCEEDED or not end.undelivered:
        return set()
    return set(end.undelivered) - {
        event.site for event in read_events(run_dir / EVENTS, ModelDelivered)
    }


def find_without_results(run_dir: Path) -> set[str]:
    """Return the sites that have taken part with ``fedcore site run``, and have not confirmed the
    results.
    """
    return RunState.of(
        read_events(run_dir / EVENTS, ResultsPromised, ResultsDelivered, WorkerRegistered)
    ).without_results


def count_continuations(run_dir: Path) -> int:
    """Return the last request of the operator to continue the run that has been carried out,
    or 0.
    """
    return max(
        (event.continuations for event in read_events(run_dir / EVENTS, RunContinued)), default=0
    )


def reopen_run(run_dir: Path, continuations: int = 0) -> None:
    """Replace the end of a run by ``run_continued``, so that it looks like an interrupted one.

    The caller holds its lock.

    A run without an end is left as it is, unless ``continuations`` is a new request; see
    `count_continuations`.
    """
    end, seen = read_end(run_dir), count_continuations(run_dir)
    if end is None and continuations <= seen:
        return
    # Sites compare it, so it must not go back.
    resume = max((event.resume for event in read_events(run_dir / EVENTS)), default=0)
    (run_dir / SUMMARY).unlink(missing_ok=True)
    with open(os.open(run_dir / EVENTS, os.O_RDWR | os.O_CREAT, 0o666), "rb+") as file:  # noqa: PTH123 - no mode creates it and seeks
        last, kept_bytes = None, 0
        for line in iter(file.readline, b""):
            event = read_event(line)
            if isinstance(event, RunFinished) or not line.endswith(b"\n"):
                break
            last, kept_bytes = event or last, file.tell()
        now = current_time()
        # These count from the start of one process, so they would be wrong for a later one that
        # only delivered the model.
        totals = (
            end.model_dump(include={"bytes_sent", "bytes_received"})
            if end is not None and end.resume == resume
            else {}
        )
        continued = RunContinued(
            time=now,
            seq=0 if last is None else last.seq + 1,
            resume=resume,
            reason="" if end is None else end.reason,
            message="" if end is None else end.message,
            paused_s=0.0 if last is None else (now - last.time).total_seconds(),
            continuations=max(continuations, seen),
            **totals,
        )
        file.truncate(file.seek(kept_bytes))
        file.write(continued.to_line())
        file.flush()
        sync_file(file.fileno())


def write_json(path: Path, value: Mapping[str, Any]) -> None:
    """Replace a JSON file atomically."""
    write_atomically(path, json.dumps(value, indent=1, ensure_ascii=False, allow_nan=False) + "\n")


def publish_newest_version(run_dir: Path) -> None:
    """Publish the latest global model as model.safetensors, in case the coordinator was killed
    before it could, unless it is damaged.
    """
    numbers = sorted((path.stem for path in (run_dir / VERSIONS).glob("*.json")), reverse=True)
    newest = next(
        (
            run_dir / VERSIONS / f"{n}.safetensors"
            for n in numbers
            if (run_dir / VERSIONS / f"{n}.safetensors").is_file()
        ),
        None,
    )
    if newest is not None and not _is_damaged(newest):
        _publish(newest, run_dir / MODEL)


def read_checkpoint_state(checkpoint: Path) -> dict[str, Any]:
    """Return the content of a checkpoint's JSON file, given any of its files.

    Raises
    ------
    FileNotFoundError
        It is missing.
    ValueError
        It is damaged.
    """
    return load_checked(checkpoint.with_suffix(".json").read_bytes())


def _is_damaged(checkpoint: Path) -> bool:
    try:
        return bool(checksum_file(checkpoint) != read_checkpoint_state(checkpoint)["base"])
    except ValueError:
        return True


def publish_best_version(run_dir: Path, summary: Mapping[str, Any]) -> None:
    """Publish the global model that a summary names as the best one, as best.safetensors.

    Remove an outdated file.
    """
    name = f"{summary['best']['round']:06d}.safetensors" if "best" in summary else ""
    found = next(
        (
            path
            for path in (run_dir / VERSIONS / RETAINED / name, run_dir / VERSIONS / name)
            if path.is_file()
        ),
        None,
    )
    if found is None:
        (run_dir / BEST_MODEL).unlink(missing_ok=True)
    else:
        _publish(found, run_dir / BEST_MODEL)


def _publish(checkpoint: Path, target: Path) -> None:
    """Make a model available under another name, without a strategy's request."""
    with checkpoint.open("rb") as file:
        header = file.read(min(int.from_bytes(file.read(8), "little"), checkpoint.stat().st_size))
    if f'"{REQUEST}"'.encode() in header:
        write_atomically(target, model_file(WeightsFile(bytearray(checkpoint.read_bytes()))).body)
    elif not (target.exists() and filecmp.cmp(checkpoint, target, shallow=False)):
        try:
            copy_atomically(checkpoint, target)  # so that a change to one cannot damage the other
        except OSError:  # a link also fits on a full disk
            link_or_copy(checkpoint, target)


# -- CSV -------------------------------------------------------------------------------------------


def _cell(value: Any) -> str:
    if value is None:
        return ""
    return format_time(value) if isinstance(value, datetime) else str(value)


class TableFiles:
    """Writes rounds.csv and updates.csv of a run, row by row.

    A file is rewritten when a new metric adds a column.

    Parameters
    ----------
    run_dir : Path
        Run directory.
    events : Iterable
        Earlier events of the run. Both files are first rewritten from them, so that a resumed run
        has each row exactly once.
    """

    def __init__(self, run_dir: Path, events: Iterable[Event] = ()) -> None:
        self._tables = Tables()
        self._files: dict[str, TextIO] = {}
        self._paths: dict[str, Path] = {}
        self._widths = {"rounds": len(ROUND_COLUMNS), "updates": len(UPDATE_COLUMNS)}
        try:
            self._rewrite(run_dir, events)
        except OSError:
            # Otherwise the garbage collector closes them, and Python 3.13 prints that error.
            with suppress(OSError):
                self.close()
            raise

    def _rewrite(self, run_dir: Path, events: Iterable[Event]) -> None:
        parts = {"rounds": run_dir / ROUNDS, "updates": run_dir / UPDATES}
        columns = {"rounds": ROUND_COLUMNS, "updates": UPDATE_COLUMNS}
        for table, path in parts.items():
            self._paths[table] = path.with_name(f".{path.name}.part")
            self._files[table] = self._paths[table].open("w", encoding="utf-8", newline="")
            _write_rows(self._files[table], [columns[table]])
        for event in events:
            self._write(self._tables.feed(event))
        for table, path in parts.items():
            self._files[table].flush()
            self._paths[table] = self._paths[table].replace(path)

    def feed(self, *events: Event) -> list[TableRow]:
        """Append the rows that these events complete, and return them."""
        rows = [row for event in events for row in self._tables.feed(event)]
        self._write(rows)
        for table in {row.table for row in rows}:
            self._files[table].flush()
        return rows

    def close(self) -> None:
        """Close both files, even if one cannot be written."""
        with ExitStack() as files:
            for file in self._files.values():
                files.callback(file.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _write(self, rows: Iterable[TableRow]) -> None:
        for row in rows:
            if len(row.values) > self._widths[row.table]:
                self._widen(row.table, list(row.values))
            _write_rows(self._files[row.table], [[_cell(value) for value in row.values.values()]])

    def _widen(self, table: str, columns: Sequence[str]) -> None:
        """Replace a file atomically by a copy with further, empty columns."""
        path = self._paths[table]
        part = path.with_name(f".{path.name.lstrip('.')}.wider")
        self._files[table].flush()
        with (
            path.open(encoding="utf-8", newline="") as old,
            part.open("w", encoding="utf-8", newline="") as new,
        ):
            rows = csv.reader(old)
            next(rows)
            _write_rows(new, [columns])
            _write_rows(new, (row + [""] * (len(columns) - len(row)) for row in rows))
        part.replace(path)
        self._files[table].close()
        self._files[table], self._widths[table] = (
            path.open("a", encoding="utf-8", newline=""),
            len(columns),
        )


def _write_rows(file: TextIO, rows: Iterable[Sequence[str]]) -> None:
    csv.writer(file, lineterminator="\n").writerows(rows)


def rebuild_tables(run_dir: Path) -> None:
    """Rewrite both tables from events.jsonl."""
    TableFiles(run_dir, read_events(run_dir / EVENTS)).close()


class RunMismatchError(Exception):
    """The directory contains a run that this job cannot resume."""


class RunCompleteError(RunMismatchError):
    """The directory contains a run of this job that has succeeded, and would not train
    any further.
    """


def check_same_run(job: FederatedJob, path: Path) -> None:
    """Check that a run directory is new, or has a run that this job can continue.

    Raises
    ------
    RunMismatchError
        The job cannot be run there.
    """
    end = read_end(path)
    if end is None and not (path / JOB).exists():
        return
    before = check_same_job(job, path)
    if (
        end is not None
        and end.phase is Phase.SUCCEEDED
        and (problem := _find_obstacle(before.spec, job.spec, end, path))
    ):
        raise RunCompleteError(f"{path} contains a run that {problem}")


def _find_obstacle(before: Spec, spec: Spec, end: RunFinished, path: Path) -> str:
    """Return why a run that has succeeded would not train any further, and what to do; an empty
    string if it would.
    """
    other = "choose another directory"
    if spec.privacy is not None:
        return f"has used the privacy budget that was planned for it; {other}"
    if _read_latest_state(path).get(NOTES, {}).get("done") is not None:
        return f"its strategy has completed; {other}"
    stops = EARLY_STOPS.get(end.reason)
    if stops is None:
        is_longer = spec.rounds > before.rounds
        return (
            ""
            if is_longer
            else (
                f"has completed its {count(before.rounds, 'round')}; raise spec.rounds to "
                f"continue it, or {other}"
            )
        )
    is_changed = attrgetter(*stops)(spec.evaluation) != attrgetter(*stops)(before.evaluation)
    return (
        ""
        if is_changed
        else (
            f"has stopped early ({end.reason}); change evaluation.{stops[0]} to continue it, or "
            f"{other}"
        )
    )


def _read_latest_state(path: Path) -> dict[str, Any]:
    """Return the JSON file of the latest checkpoint; nothing if it cannot be read."""
    try:
        return read_checkpoint_state(max((path / VERSIONS).glob("*.json")))
    except (OSError, ValueError):
        return {}


def check_same_job(job: FederatedJob, path: Path) -> FederatedJob:
    """Check that the run in a directory belongs to this job, and return the job as of the run's
    last start.

    Raises
    ------
    RunMismatchError
        It belongs to another job, or its job file cannot be read.
    """
    try:
        before = load_job(path / JOB)
    except InvalidJobError as error:
        state = _read_latest_state(path)
        if state and (writer := state["fedcore"]) != build_version():
            raise RunMismatchError(
                f"{path} was written by FedCore {writer}, and FedCore {build_version()} cannot "
                f"read its job: {error}\nContinue it with the former, or start a new run with its "
                "latest model as task.initialWeights"
            ) from error
        raise RunMismatchError(
            f"{path / JOB} is invalid, so this run cannot be resumed: {error}"
        ) from error
    if before.metadata.name != job.metadata.name:
        raise RunMismatchError(
            f'{path} contains a run of "{before.metadata.name}", not of "{job.metadata.name}"; '
            "choose another directory"
        )
    changed = [
        f"spec.{part}" for part in DEFINING_PARTS if _defining(before, part) != _defining(job, part)
    ]
    if job.spec.strategy is not None and job.spec.clients != before.spec.clients:
        changed.append("spec.workers.replicas (the strategy knows the number of clients)")
    changed += [
        path for path in FIXED_EVALUATION if attrgetter(path)(before) != attrgetter(path)(job)
    ]
    if job.spec.workers.evaluators and job.spec.workers.replicas != before.spec.workers.replicas:
        changed.append("spec.workers.replicas (it defines the indexes of the evaluators)")
    if job.spec.masking != before.spec.masking:
        changed.append("spec.security.secureAggregation")
    if job.spec.masking is not None and job.spec.workers.replicas != before.spec.workers.replicas:
        changed.append("spec.workers.replicas (it defines the secure aggregation groups)")
    if job.spec.rounds < before.spec.rounds:
        changed.append(f"spec.rounds (can only be increased, from {before.spec.rounds})")
    if changed:
        raise RunMismatchError(
            f"{path} contains a run of this job with a different {' and '.join(changed)}; undo "
            "the change, or choose another directory"
        )
    return before


def _defining(job: FederatedJob, part: str) -> object:
    value = getattr(job.spec, part)
    limits = {"strategy": {"timeout_seconds"}, "task": {"stall_seconds"}}
    return value.model_dump(exclude=limits[part]) if part in limits and value is not None else value


_PRIVATE = ".local"
_PREDECESSOR_SECONDS = 3.0


class RunDirectoryError(Exception):
    """The run directory cannot be used."""


@dataclass(frozen=True, slots=True)
class RunDirectory:
    """A locked run directory."""

    path: Path
    lock: int
    attempts: Mapping[str, int]
    """Highest attempt of each process before the run was resumed."""

    @property
    def private(self) -> Path:
        """Directory for credentials and termination messages, readable only by this user."""
        return self.path / _PRIVATE

    @property
    def logs(self) -> Path:
        """Directory for the logs of the processes."""
        return self.path / LOGS

    @property
    def resumed(self) -> bool:
        """Whether the run is being resumed."""
        return bool(self.attempts)

    def close(self) -> None:
        """Remove private files and release the lock."""
        shutil.rmtree(self.private, ignore_errors=True)
        os.close(self.lock)


def open_run_directory(
    job: FederatedJob,
    requested: Path | None,
    base: Path,
    restore: Callable[[Path], None] = lambda _path: None,
) -> RunDirectory:
    """Lock the run directory ``requested``, or a new one in ``base``.

    ``restore`` may replace its content before it is checked.

    Raises
    ------
    RunDirectoryError
        The directory is in use, contains other files or another run, or cannot be written.
    """
    path = (
        new_run_dir(base, job.metadata.name, datetime.now(UTC)) if requested is None else requested
    )
    path = path.absolute()
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        names = {entry.name for entry in path.iterdir()}
        if names and not names & {JOB, EVENTS, RUNNER_LOCK}:
            raise RunDirectoryError(
                f"{path} is not empty and is not a run directory; choose another directory"
            )
        lock = lock_run_dir(path, RUNNER_LOCK)
    except RunDirectoryLockedError as error:
        raise RunDirectoryError(str(error)) from None
    except OSError as error:
        raise RunDirectoryError(
            f"{path} cannot be a run directory: {error.strerror or error}"
        ) from error
    try:
        _wait_for_predecessor(path)
        restore(path)
        check_same_run(job, path)
        reopen_run(path)
        (path / LOGS).mkdir(exist_ok=True)
        shutil.rmtree(path / _PRIVATE, ignore_errors=True)
        (path / _PRIVATE).mkdir(mode=0o700)
        attempts = _attempts(path)
        write_atomically(path / JOB, dump_job(job))
        name_process(path, RUNNER_LOCK)
    except RunMismatchError as error:
        os.close(lock)
        raise RunDirectoryError(str(error)) from None
    except OSError as error:
        os.close(lock)
        raise RunDirectoryError(
            f"{path} cannot be a run directory: {error.strerror or error}"
        ) from error
    except BaseException:
        os.close(lock)
        raise
    return RunDirectory(path, lock, attempts)


def _wait_for_predecessor(path: Path) -> None:
    """Wait for the coordinator of a killed runner to exit.

    If it keeps running, it belongs to another run.
    """
    if not (path / EVENTS).exists():
        return
    descriptor = lock_file(path / COORDINATOR_LOCK, _PREDECESSOR_SECONDS)
    if descriptor is None:
        raise RunDirectoryError(f"{path} is locked: a coordinator is using it")
    os.close(descriptor)


def _attempts(path: Path) -> dict[str, int]:
    state = RunState.of(read_events(path / EVENTS))
    return {} if state.last is None else {"coordinator": state.last.resume + 1, **state.attempts}
