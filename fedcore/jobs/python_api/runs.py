"""``fedcore.run`` and what it returns.

It starts the command ``fedcore run``. Everything that `Run` reports is read from the run directory.
"""

from __future__ import annotations

import ast
import copy
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from fedcore._util.files.project import project_digest
from fedcore._util.files.sync import write_atomically
from fedcore._util.text import printable
from fedcore.integrations.flower.detection import is_flower_app
from fedcore.jobs.local.job_files import find_job_file
from fedcore.jobs.local.runs import current_summary, find_run, follow, stop
from fedcore.jobs.python_api.errors import RunError
from fedcore.jobs.python_api.task_module import MODULE, STRATEGY_MODULE, task_module
from fedcore.protocol.events import VersionEvaluated
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import (
    BEST_MODEL,
    EVENTS,
    JOB,
    MODEL,
    REPORT,
    RESULTS,
    TASK_CHECKSUM,
)
from fedcore.reporting.views.final_message import final_lines
from fedcore.reporting.views.terminal import align
from fedcore.runs.csv_tables import Tables, metric_columns, with_all_columns
from fedcore.runs.directory import RunDirectoryError, open_run_directory
from fedcore.runs.event_reader import read_end, read_events
from fedcore.runs.locks import find_process
from fedcore.spec import API_VERSION, KIND
from fedcore.spec.loading import (
    Draft,
    InvalidJobError,
    Problem,
    apply,
    check_draft,
    dump_job,
    load_job,
    read_job,
)
from fedcore.supervision.processes import COMMAND
from fedcore.tasks.code_digest import hash_code, hash_imported_code

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from fedcore.spec import FederatedJob
    from fedcore.strategy import Strategy, StrategyContext
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task, Weights

Module = TypeVar("Module")
_INVALID = 2
_LOOK_SECONDS = 0.05


def run(
    task: Callable[[Context], Task] | str | Path | None = None,
    *,
    strategy: Callable[[StrategyContext], Strategy] | str | None = None,
    methods: Sequence[str] | None = None,
    job: Mapping[str, Any] | str | Path | None = None,
    workers: int | None = None,
    rounds: int | None = None,
    epochs: float | None = None,
    quorum: int | None = None,
    seed: int | None = None,
    parameters: Mapping[str, object] | None = None,
    run_dir: Path | str | None = None,
    report: bool = True,
    wait: bool = True,
) -> Run:
    """Train a model on this computer, with a coordinator and several workers, as ``fedcore run``
    does.

    See docs/guides/notebook.md.

    Parameters
    ----------
    task : callable or str
        Function that takes a `fedcore.tasks.Context` and returns the task, or its import path as
        ``module:function``. If a notebook or script defines it, its source and everything it uses
        are written to the run directory, from which the workers import it. The path of a job file
        is accepted too.
    strategy : callable or str
        Subclass of `fedcore.strategy.Strategy`, a `fedcore.strategy.chain`, or its import path. It
        may be defined like the task.
    methods : sequence of str
        Methods of the task that the strategy calls. By default, only ``train``.
    job : dict or path
        Content of a job file, or its path, for settings that have no argument here. The arguments
        override its values.
    workers, rounds : int, optional
        Numbers of workers and rounds. Without a job, 4 and 10.
    epochs : float, optional
        Passes over a worker's data in each round; may be a fraction.
    quorum : int, optional
        Percentage of the workers whose updates a round needs.
    seed : int, optional
        Random seed.
    parameters : mapping, optional
        Parameters of the task. It receives them as strings.
    run_dir : path or str, optional
        Directory for the run's files. A run in it continues if it was interrupted, has failed, or
        is given more rounds.
        The task's code may change only after a failure.
        Default: ``runs/<UTC>-<job>``.
    report : bool
        Whether to write report.html and plots at the end, which takes a few seconds.
    wait : bool
        Whether to show the progress until the run has ended. Otherwise, call `Run.wait`. The run
        stops if this process ends.

    Returns
    -------
    Run
        The run, which has succeeded unless ``wait`` is false.

    Raises
    ------
    TypeError
        There is neither a task nor a job, or ``task`` is a task instead of a function that creates
        one.
    RunError
        The job is invalid or has failed, or ``run_dir`` contains a run of different code.
    KeyboardInterrupt
        The run was interrupted, and can be resumed from its directory.
    """
    if isinstance(task, (str, Path)) and ":" not in str(task):
        task, job = None, task
    if task is None and job is None:
        raise TypeError("fedcore.run needs a task or a job")
    if not (task is None or isinstance(task, str) or callable(task)):
        kind = type(task).__name__
        raise TypeError(
            f"a {kind} has the data of one worker; pass a function that takes a context and "
            f"returns the {kind} of that worker"
        )
    entrypoint, files = (task, {}) if task is None or isinstance(task, str) else task_module(task)
    own, own_files = (
        (strategy, {})
        if strategy is None or isinstance(strategy, str)
        else task_module(strategy, STRATEGY_MODULE)
    )
    given = {
        "spec.task.entrypoint": entrypoint,
        "spec.strategy.entrypoint": own,
        "spec.strategy.methods": None if methods is None else json.dumps(list(methods)),
        "spec.workers.replicas": workers,
        "spec.rounds": rounds,
        "spec.workload.epochs": epochs,
        "spec.quorum.percent": quorum,
        "spec.seed": seed,
        **{f'spec.task.parameters["{name}"]': value for name, value in (parameters or {}).items()},
    }
    name = (
        re.sub("[^a-z0-9]+", "-", getattr(task, "__name__", "python").lower())[:45].strip("-")
        or "python"
    )
    folder, checked = _read_job(
        job, name, {field: str(value) for field, value in given.items() if value is not None}
    )
    checksum = _task_checksum(checked.spec.task.worker_entrypoint, files, folder)
    if run_dir is not None and not _may_be_corrected(Path(run_dir), has_own_module=bool(files)):
        _check_same_task(Path(run_dir), checksum)
    try:
        directory = open_run_directory(
            checked, None if run_dir is None else Path(run_dir), Path("runs")
        )
    except RunDirectoryError as error:
        raise RunError(str(error)) from None
    try:
        for file, content in (files | own_files | {TASK_CHECKSUM: checksum.encode()}).items():
            write_atomically(directory.path / file, content)
    finally:
        directory.close()
    try:
        started = Run(directory.path, _start(directory.path, folder, report=report))
    except RunError:
        if run_dir is None:
            shutil.rmtree(directory.path)
        raise
    return started.wait() if wait else started


class Run:
    """A run of a job on this computer.

    Parameters
    ----------
    run_dir : path or str
        Its run directory, ``latest`` for the newest one in ``runs/``, or an ``s3://`` location,
        which is copied to ``runs/``.
    process : subprocess.Popen, optional
        The process that carries out the run. Only `fedcore.run` passes it.

    Attributes
    ----------
    run_dir : Path
        The run directory on this computer (docs/reference/run-directory.md).
    """

    def __init__(
        self, run_dir: Path | str = "latest", process: subprocess.Popen[bytes] | None = None
    ) -> None:
        self.run_dir = find_run(str(run_dir), download=True) if process is None else Path(run_dir)
        self._process = process  # holds the lifeline pipe; the run stops when it closes

    def wait(self) -> Run:
        """Show the progress until the run has ended.

        An interrupt stops the run; it can be resumed from its directory.

        Returns
        -------
        Run
            This run.

        Raises
        ------
        RunError
            The run has failed or was stopped.
        """
        try:
            summary = follow(self.run_dir)
        except KeyboardInterrupt:
            self.stop()
            raise
        if summary.phase != Phase.SUCCEEDED:
            raise RunError(str(self))
        print(self)
        return self

    def stop(self) -> None:
        """Stop the run, and wait until it has ended. It can be resumed from its directory."""
        stop(str(self.run_dir))

    @property
    def summary(self) -> dict[str, Any]:
        """Result, metrics and counts, with the keys of summary.json."""
        return current_summary(self.run_dir).to_json()

    @property
    def rounds(self) -> Rounds:
        """The rounds so far, each a dictionary with the columns of rounds.csv."""
        tables, events = Tables(), list(read_events(self.run_dir / EVENTS))
        rows = [row for event in events for row in tables.feed(event)]
        rounds = Rounds(
            with_all_columns(
                [row.values for row in [*rows, *tables.incomplete()] if row.table == "rounds"]
            )
        )
        rounds.main_metric = next(
            (
                event.main_metric
                for event in reversed(events)
                if isinstance(event, VersionEvaluated)
            ),
            None,
        )
        return rounds

    @property
    def weights(self) -> Weights:
        """The latest global model, as numpy arrays by name with the task's shapes and dtypes.
        bfloat16 tensors are returned as float32.
        """
        return _read_weights(self.run_dir / MODEL)

    @property
    def best_weights(self) -> Weights:
        """The global model with the best value of the main metric, with the shapes and dtypes of
        `weights`.

        ``summary["best"]`` has its round and metrics.

        Raises
        ------
        RunError
            The run has not ended, or no evaluation had the main metric.
        """
        if not (self.run_dir / BEST_MODEL).exists():
            raise RunError(
                f"{self.run_dir} has no {BEST_MODEL}; it is written at the end of a run whose "
                "task reports evaluation.metric"
            )
        return _read_weights(self.run_dir / BEST_MODEL)

    def load_into(self, module: Module, *, partial: bool = False, best: bool = False) -> Module:
        """Copy the global model into a PyTorch module.

        Parameters
        ----------
        module : torch.nn.Module
            The module to modify.
        partial : bool, default False
            Whether the module may have extra tensors, which keep their values.
        best : bool, default False
            Whether to copy `best_weights` instead of `weights`.

        Returns
        -------
        torch.nn.Module
            The same module.

        Raises
        ------
        ValueError
            Names or shapes differ from the module's.
        RunError
            ``best`` is true, but the run has no best model.
        """
        from fedcore.tasks import to_state

        to_state(module, self.best_weights if best else self.weights, partial=partial)  # type: ignore[arg-type]  # torch is not imported here
        return module

    @property
    def results(self) -> Path:
        """Folder with the files that the job's strategy has written.

        It exists only if there are any.
        """
        return self.run_dir / RESULTS

    def job_yaml(self, image: str | None = None) -> str:
        """Return this run's job as a manifest for ``kubectl apply``.

        Parameters
        ----------
        image : str, optional
            The workers' container image, which must contain the task. By default, the job's own.

        Returns
        -------
        str
            A FederatedJob in YAML.
        """
        job = load_job(self.run_dir / JOB, [] if image is None else [("spec.workers.image", image)])
        module = job.spec.task.worker_entrypoint.partition(":")[0]
        file = self.run_dir / f"{MODULE}.py"
        where = f" ({file})" if module == MODULE else ""
        note = (
            f"# The workers' image must contain the module {module}{where} and all that it needs.\n"
        )
        return ("" if module.startswith("fedcore.") else note) + dump_job(job, defaults=False)

    def __repr__(self) -> str:
        page = self.run_dir / REPORT
        return "\n".join(
            final_lines(current_summary(self.run_dir), [], page if page.exists() else None)
        )

    def _repr_html_(self) -> str:
        return f"<pre>{escape(repr(self))}</pre>{self.rounds._repr_html_()}"


class Rounds(list[dict[str, Any]]):
    """A list of rounds that is shown as a table. ``pandas.DataFrame(rounds)`` has all columns."""

    main_metric: str | None = None
    """The metric that is shown first."""

    def _table(self) -> list[list[str]]:
        names = (
            "round",
            *metric_columns(self, self.main_metric),
            "outcome",
            "accepted",
            "late",
            "duration_s",
        )
        shown = [name for name in names if any(row[name] is not None for row in self)]
        return [shown, *([_cell(row[name]) for name in shown] for row in self)]

    def __repr__(self) -> str:
        return align(self._table()) if self else "no rounds yet"

    def _repr_html_(self) -> str:
        head, *rows = self._table()
        cells = ["".join(f"<td>{escape(cell)}</td>" for cell in row) for row in rows]
        names = "".join(f"<th>{escape(name)}</th>" for name in head)
        return f"<table><tr>{names}</tr>{''.join(f'<tr>{row}</tr>' for row in cells)}</table>"


def _read_weights(path: Path) -> Weights:
    from fedcore.aggregation.tensors.weights_file import WeightsFile

    return WeightsFile(bytearray(path.read_bytes())).tensors()


def _cell(value: Any) -> str:
    return "" if value is None else f"{value:.4g}" if isinstance(value, float) else str(value)


def _read_job(
    job: Mapping[str, Any] | str | Path | None, name: str, given: Mapping[str, str]
) -> tuple[Path | None, FederatedJob]:
    """Return the folder from which the job's task can be imported, if it has one, and the job with
    the values that are given.
    """
    folder = None
    try:
        if isinstance(job, (str, Path)):
            path = find_job_file(Path(job))
            if is_flower_app(path):
                raise RunError(
                    f"{job} is a Flower app; run it with the command `fedcore run`, or write its "
                    "job.yaml (docs/guides/flower.md)"
                )
            folder, draft = path.absolute().parent, read_job(path)
        else:
            data = {
                "apiVersion": API_VERSION,
                "kind": KIND,
                "metadata": {"name": name},
            } | copy.deepcopy(dict(job or {}))
            data["spec"] = {"rounds": 10, "workers": {"replicas": 4}} | data.get("spec", {})
            draft = Draft("job", data)
        apply(draft, list(given.items()))
        checked = check_draft(draft)
        if (
            checked.spec.task.initial_weights is not None
        ):  # a relative path is resolved against the job file, which will be in the run directory
            weights = (folder or Path()).absolute() / checked.spec.task.initial_weights
            apply(draft, [("spec.task.initialWeights", str(weights))])
            checked = check_draft(draft)
    except InvalidJobError as error:
        raise RunError(
            "\n".join(problem.describe(override_prefix="") for problem in error.problems)
        ) from None
    return folder, checked


def _task_checksum(entrypoint: str, files: Mapping[str, bytes], folder: Path | None) -> str:
    """Return the digest of a task's code. The comments of a generated module do not count."""
    try:
        if not files:
            return project_digest(hash_code(entrypoint, folder))
        source = files[f"{MODULE}.py"]
        return project_digest(
            hash_imported_code(source, folder) | {MODULE: ast.unparse(ast.parse(source))}
        )
    except ValueError as error:
        raise RunError(str(error)) from None


def _may_be_corrected(run_dir: Path, *, has_own_module: bool) -> bool:
    """Return whether a run has failed in a way that may need a change to the task's module, which
    may also have the strategy.
    """
    end = read_end(run_dir)
    return (
        end is not None
        and end.phase is Phase.FAILED
        and not (has_own_module and end.reason == EndReason.STRATEGY_FAILED)
    )


def _check_same_task(run_dir: Path, checksum: str) -> None:
    """Raise a `RunError` if the directory contains a run of different code."""
    try:
        started_with = (run_dir / TASK_CHECKSUM).read_text("ascii")
    except OSError:
        return
    if started_with != checksum and (run_dir / EVENTS).exists():
        raise RunError(
            f"{run_dir} contains a run whose task had different code or values; undo the change, "
            "or choose another directory"
        )


def _start(run_dir: Path, folder: Path | None, *, report: bool) -> subprocess.Popen[bytes]:
    """Start ``fedcore run`` on the job in a run directory, and return when it has begun.

    Raises
    ------
    RunError
        It has refused the job.
    """
    searched = [
        str(Path(entry).absolute())
        for entry in ([] if folder is None else [str(folder)]) + sys.path
    ]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(searched), "FEDCORE_LIFELINE_FD": "0"}
    command = [*COMMAND, "run", str(run_dir / JOB), "--run-dir", str(run_dir), "--quiet"]
    command += [] if report else ["--no-report"]
    with tempfile.TemporaryFile() as errors, tempfile.NamedTemporaryFile() as problems:
        environment["FEDCORE_PROBLEMS_FILE"] = problems.name
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=errors,
            env=environment,
            process_group=0,
        )
        try:
            while process.poll() is None and not (
                find_process(run_dir) == process.pid and (run_dir / EVENTS).exists()
            ):
                time.sleep(_LOOK_SECONDS)
        except BaseException:
            process.terminate()
            raise
        if process.poll() == _INVALID:
            if encoded := problems.read():
                refused = [Problem(**fields) for fields in json.loads(encoded)]
                raise RunError(
                    "\n".join(_describe_problem(problem, run_dir) for problem in refused)
                )
            errors.seek(0)
            raise RunError(errors.read().decode(errors="replace").strip())
    return process


def _describe_problem(problem: Problem, run_dir: Path) -> str:
    """Describe a problem without its line in the run's job file, which the user did not write."""
    if problem.file != str(run_dir / JOB) or problem.line is None:
        return str(problem)
    if not problem.field:
        return printable(problem.message)
    return printable(f"{problem.field}: {problem.message}")
