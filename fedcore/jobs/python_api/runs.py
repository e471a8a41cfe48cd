"""``fedcore.run`` and what it returns: a `fedcore.jobs.interface.JobHandle` for notebooks."""

from __future__ import annotations

import json
import re
import weakref
from contextlib import ExitStack, contextmanager
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from fedcore.jobs.errors import JobError
from fedcore.jobs.follow import describe_unaffected, final_message, follow, stop_job
from fedcore.jobs.interface import LogSelection
from fedcore.jobs.local.job_files import find_job_file
from fedcore.jobs.local.runs import check_place, copy_if_in_bucket
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.jobs.places import Place
from fedcore.jobs.python_api.errors import RunError
from fedcore.jobs.python_api.submission import (
    PythonProject,
    resume_with_code,
    submit_elsewhere,
    submit_locally,
)
from fedcore.jobs.python_api.task_module import MODULE, STRATEGY_MODULE, task_module
from fedcore.protocol.events import VersionEvaluated, current_time
from fedcore.protocol.format_number import StoredFormatError
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import BEST_MODEL, MODEL, RESULTS
from fedcore.reporting.views.choose_view import ViewOptions
from fedcore.reporting.views.explanations import paragraphs
from fedcore.reporting.views.final_message import headline
from fedcore.reporting.views.terminal import align
from fedcore.runs.csv_tables import Tables, metric_columns, with_all_columns
from fedcore.runs.directory import RunDirectoryError
from fedcore.runs.model_files import publish_models_so_far
from fedcore.spec.field_types import MAX_JOB_NAME_LENGTH
from fedcore.spec.literals import canonical_text
from fedcore.spec.loading import InvalidJobError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import datetime

    from fedcore.jobs.interface import JobHandle, PlaceName
    from fedcore.strategy import Strategy, StrategyContext
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task, Weights

Module = TypeVar("Module")


@contextmanager
def _as_run_error() -> Iterator[None]:
    """Raise `RunError` for whatever a backend or the job's loader refuses."""
    try:
        yield
    except (JobError, InvalidJobError) as error:
        # Here, an assignment comes from an argument, not from --set.
        problems = [problem.describe(override_prefix="") for problem in error.problems]
        raise RunError("\n".join(problems) or str(error)) from None
    except (RunDirectoryError, StoredFormatError, ValueError) as error:
        raise RunError(str(error)) from None


@_as_run_error()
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
    simulate: bool = False,
    on: PlaceName = "local",
    sites: Sequence[str] = (),
    validation_sites: Sequence[str] = (),
    namespace: str | None = None,
    context: str | None = None,
    upload_data: bool = False,
    run_dir: Path | str | None = None,
    report: bool = True,
    wait: bool = True,
) -> Run:
    """Train a model with a coordinator and several workers, as ``fedcore run`` does.

    See docs/guides/notebook.md.

    Parameters
    ----------
    task : callable or str
        Function that takes a `fedcore.tasks.Context` and returns the task, or its import path as
        ``module:function``. If a notebook or script defines it, its source and everything it uses
        are written to a module, from which the workers import it. The path of a job file is
        accepted too.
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
        Parameters of the task: numbers, booleans, strings, or lists of these. It receives them as
        text, which `fedcore.tasks.parse_parameters` converts.
    simulate : bool, default False
        Whether to train the workers as simulated clients, with one process for each core.
    on : {"local", "hub", "kubernetes"}, default "local"
        Where the job runs. A hub or a cluster gets the folder of the job file. Without one, it gets
        the task's module, the modules of the current folder that this imports, and that folder's
        requirements.txt. ``FEDCORE_HUB_DIR`` locates the hub, and ``KUBECONFIG`` the cluster.
    sites : sequence of str, optional
        The sites that train, at a hub or on a cluster. By default, all but the validation sites.
    validation_sites : sequence of str, optional
        The sites that only evaluate the model.
    namespace, context : str, optional
        The namespace and the kubeconfig context of a cluster. By default, the current ones.
    upload_data : bool, default False
        Whether to ship files that look like data or trained models without asking. If nobody can
        be asked, a job with such files is refused otherwise.
    run_dir : path or str, optional
        Directory for the files of a local run. A run that it contains continues; the task's code
        may then have changed only after a failure. Default: ``runs/<UTC>-<job>``.
    report : bool
        Whether a local run writes report.html and plots at the end, which takes a few seconds.
        Elsewhere, this call never waits for a report or writes one.
    wait : bool
        Whether to show the progress until the run has ended. Otherwise, call `Run.wait`. A local
        run stops if this process ends.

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
        The job is invalid or has failed, its place cannot be reached, an argument does not apply
        there, or ``run_dir`` contains a run of different code.
    KeyboardInterrupt
        A local run has stopped, and can be resumed. At a hub or on a cluster, the job goes on.
    """
    # The first argument may be a job file. Unlike an import path, its path has no colon.
    if isinstance(task, (str, Path)) and ":" not in str(task):
        if job is not None:
            raise TypeError(
                f'"{task}" is taken for a job file, so leave out job; a task is module:function'
            )
        job = task
        task = None
    if task is None and job is None:
        raise TypeError("fedcore.run needs a task or a job")
    if not (task is None or isinstance(task, str) or callable(task)):
        kind = type(task).__name__
        raise TypeError(
            f"a {kind} has the data of one worker; pass a function that takes a context and "
            f"returns the {kind} of that worker"
        )
    remote = {"sites": sites, "validation_sites": validation_sites, "upload_data": upload_data}
    misplaced = [name for name, value in remote.items() if value]
    if on == "local" and misplaced:
        raise RunError(f'{misplaced[0]} needs on="hub" or on="kubernetes"')
    if on != "local" and (simulate or run_dir is not None):
        argument = "simulate" if simulate else "run_dir"
        raise RunError(f'{argument} needs on="local"')

    # Turn the arguments into fields of the job, and the notebook's code into files.
    files: dict[str, bytes] = {}
    fields = {
        "spec.task.entrypoint": _make_importable(task, MODULE, files),
        "spec.strategy.entrypoint": _make_importable(strategy, STRATEGY_MODULE, files),
        "spec.strategy.methods": None if methods is None else list(methods),
        "spec.workers.replicas": workers,
        "spec.rounds": rounds,
        "spec.workload.epochs": epochs,
        "spec.quorum.percent": quorum,
        "spec.seed": seed,
    }
    for name, value in (parameters or {}).items():
        fields[f'spec.task.parameters["{name}"]'] = _as_parameter(value)
    function_name = getattr(task, "__name__", "").lower()
    hyphenated = re.sub("[^a-z0-9]+", "-", function_name)
    job_name = hyphenated[:MAX_JOB_NAME_LENGTH].strip("-") or "python"
    if isinstance(job, (str, Path)):
        job = find_job_file(Path(job))
    project = PythonProject(job or {}, job_name, _to_assignments(fields), files)

    connection = _Connection(on, namespace, context)
    if on == "local":
        handle = submit_locally(
            project, Path(run_dir) if run_dir else None, report=report, simulated=simulate
        )
    else:
        handle = submit_elsewhere(
            project, connection.backend, sites, validation_sites, upload_data=upload_data
        )
    started = _wrap(handle, connection)
    return started.wait() if wait else started


@_as_run_error()
def list_runs(
    on: PlaceName | None = None, *, namespace: str | None = None, context: str | None = None
) -> list[Run]:
    """List the jobs on this computer, at its hub or on a cluster, as ``fedcore list`` does.

    Parameters
    ----------
    on : {"local", "hub", "kubernetes"}, optional
        Where to look. By default, at this computer's hub and in ``runs/``.
    namespace, context : str, optional
        The namespace and the kubeconfig context of a cluster. By default, the current ones.

    Returns
    -------
    list of Run
        Local runs and the jobs of a hub or cluster are each ordered from oldest to newest.

    Raises
    ------
    RunError
        The place cannot be reached.
    """
    connection = _Connection(on, namespace, context)
    return _Runs(_wrap(handle, connection) for handle in connection.backend.jobs())


class Run:
    """A job on this computer, at a hub or on a cluster.

    Its methods raise `RunError` if the job cannot be reached or refuses a change.

    Parameters
    ----------
    name : path or str
        A run directory, the name of a job, ``latest`` for the newest one, or an ``s3://`` location,
        which is copied to ``runs/``.
    on : {"local", "hub", "kubernetes"}, optional
        Where to look. By default, in ``runs/`` and at this computer's hub.
    namespace, context : str, optional
        The namespace and the kubeconfig context of a cluster. By default, the current ones.
    """

    _resumed_at: datetime | None = None

    @_as_run_error()
    def __init__(
        self,
        name: Path | str = "latest",
        *,
        on: PlaceName | None = None,
        namespace: str | None = None,
        context: str | None = None,
    ) -> None:
        check_place(str(name), on)
        self._connection = _Connection(on, namespace, context)
        name = copy_if_in_bucket(str(name), TerminalMessenger())
        self._job = self._connection.backend.find(name)

    @property
    def name(self) -> str:
        """The name by which `Run` and the commands find this job."""
        return self._job.name

    @property
    @_as_run_error()
    def run_dir(self) -> Path:
        """The run directory (docs/reference/run-directory.md).

        That of a job on a cluster is copied to ``runs/``, also for `weights`.
        """
        return self._job.files()

    @_as_run_error()
    def wait(self) -> Run:
        """Show the progress until the run has ended.

        An interrupt stops a local run, so that it can be resumed. At a hub or on a cluster, the job
        goes on.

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
            summary = follow(self._job, ViewOptions(since=self._resumed_at))
        except KeyboardInterrupt:
            if self._job.place == "local":
                self.stop()
            else:
                print(describe_unaffected(self._job))
            raise
        message = final_message(self._job, summary)
        if summary.phase != Phase.SUCCEEDED:
            raise RunError(message)
        print(message)
        return self

    @_as_run_error()
    def stop(self) -> None:
        """Stop the run so that it can be resumed, and wait until it has stopped."""
        print(stop_job(self._job))

    @_as_run_error()
    def resume(
        self,
        rounds: int | None = None,
        *,
        task: Callable[[Context], Task] | None = None,
        strategy: Callable[[StrategyContext], Strategy] | None = None,
        project: Path | str | None = None,
        changes: Mapping[str, object] | None = None,
        upload_data: bool = False,
        wait: bool = True,
    ) -> Run:
        """Continue the run from its latest checkpoint, as ``fedcore resume`` does.

        Parameters
        ----------
        rounds : int, optional
            New total number of rounds. A run that has succeeded needs more than it had.
        task, strategy : callable, optional
            Corrected code from a notebook or script, under its earlier name. On a cluster, it
            replaces all files of the job, so pass both if the notebook defines both, and also
            ``project`` if the job came from a job file.
        project : path or str, optional
            Folder with changed files.
        changes : mapping, optional
            New values of fields, such as ``{"spec.quorum.percent": 50}``.
        upload_data : bool, default False
            Whether to ship new files that look like data or trained models without asking.
        wait : bool
            Whether to show the progress until the run has ended.

        Returns
        -------
        Run
            This run.

        Raises
        ------
        RunError
            The run cannot continue in this way, or has failed.
        """
        assignments = _to_assignments(changes or {}) + _to_assignments({"spec.rounds": rounds})
        folder = Path(project) if project else None
        files: dict[str, bytes] = {}
        entrypoints = {
            "spec.task.entrypoint": _make_importable(task, MODULE, files),
            "spec.strategy.entrypoint": _make_importable(strategy, STRATEGY_MODULE, files),
        }
        requested_at = current_time()
        if task is None and strategy is None:
            self._job.resume(project=folder, assignments=assignments, upload_data=upload_data)
        else:
            assignments += _to_assignments(entrypoints)
            resume_with_code(self._job, files, folder, assignments, upload_data=upload_data)
        self._resumed_at = requested_at
        return self.wait() if wait else self

    @_as_run_error()
    def why(self) -> str:
        """Explain the state of the run and what to do about it, as ``fedcore why`` does.

        Returns
        -------
        str
            One or two paragraphs.
        """
        return paragraphs(self._job.explain())

    @_as_run_error()
    def logs(
        self, role: Literal["coordinator", "worker"] | None = None, *, tail: int | None = None
    ) -> str:
        """Return the logs of the run's processes, as ``fedcore logs`` prints them.

        Parameters
        ----------
        role : {"coordinator", "worker"}, optional
            Whose logs to read. By default, those of all processes.
        tail : int, optional
            Number of recent lines of each process. By default, all.

        Returns
        -------
        str
            The lines, each with the name of its process in front.
        """
        return "\n".join(self._job.logs(LogSelection(role, tail=tail)))

    @property
    @_as_run_error()
    def summary(self) -> dict[str, Any]:
        """Result, metrics and counts, with the keys of summary.json.

        For a job on a cluster, only those that its status has.
        """
        return self._job.summary().to_json()

    @property
    @_as_run_error()
    def rounds(self) -> Rounds:
        """The rounds so far, each a dictionary with the columns of rounds.csv."""
        tables = Tables()
        rows = []
        rounds = Rounds()
        for event in self._job.event_log():
            rows += tables.feed(event)
            if isinstance(event, VersionEvaluated):
                rounds.main_metric = event.main_metric
        rows += tables.incomplete()
        rounds += with_all_columns([row.values for row in rows if row.table == "rounds"])
        return rounds

    @property
    def weights(self) -> Weights:
        """The latest global model, as numpy arrays by name with the task's shapes and dtypes.
        bfloat16 tensors are returned as float32.
        """
        return _read_weights(self._model_file(MODEL))

    @property
    def best_weights(self) -> Weights:
        """The global model with the best value of the main metric, with the shapes and dtypes of
        `weights`.

        ``summary["best"]`` has its round and metrics.

        Raises
        ------
        RunError
            No evaluation has had the main metric.
        """
        file = self._model_file(BEST_MODEL)
        if not file.exists():
            raise RunError(
                f"{file.parent} has no {BEST_MODEL}; it is written once the task has reported "
                "evaluation.metric"
            )
        return _read_weights(file)

    def _model_file(self, name: str) -> Path:
        run_dir = self.run_dir
        publish_models_so_far(run_dir)
        return run_dir / name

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

        weights = self.best_weights if best else self.weights
        to_state(module, weights, partial=partial)  # type: ignore[arg-type]  # torch is not imported here
        return module

    @property
    def results(self) -> Path:
        """Folder with the files that the job's strategy has written.

        It exists only if there are any.
        """
        return self.run_dir / RESULTS

    def __repr__(self) -> str:
        return final_message(self._job, self._job.summary())

    def _repr_html_(self) -> str:
        html = f"<pre>{escape(repr(self))}</pre>"
        # Showing a job must not start a copy from its cluster.
        if self._job.place != "kubernetes":
            html += self.rounds._repr_html_()
        return html


class _Runs(list[Run]):
    """A list of runs that is shown with one line for each."""

    def __repr__(self) -> str:
        lines = []
        for listed in self:
            job = listed._job  # noqa: SLF001
            state = headline(job.summary())
            lines.append(f"{job.name}  {state}")
        return "\n".join(lines) or "[]"


class _Connection:
    """A backend that stays open for as long as a `Run` uses it."""

    def __init__(self, on: PlaceName | None, namespace: str | None, context: str | None) -> None:
        if on != "kubernetes" and (namespace or context):
            argument = "namespace" if namespace else "context"
            raise RunError(f'{argument} needs on="kubernetes"')
        stack = ExitStack()
        weakref.finalize(self, stack.close)
        place = Place(on, namespace, context)
        self.backend = stack.enter_context(place.connect(TerminalMessenger()))


def _wrap(job: JobHandle, connection: _Connection) -> Run:
    """Return the `Run` of a job that is at hand. Its constructor would look the job up by name."""
    wrapper = Run.__new__(Run)
    vars(wrapper).update(_job=job, _connection=connection)
    return wrapper


def _make_importable(
    definition: Callable[..., object] | str | Path | None, module: str, files: dict[str, bytes]
) -> object:
    """Return the entrypoint of a task or strategy, and add the files that it needs to ``files``."""
    if not callable(definition):
        return definition
    entrypoint, module_files = task_module(definition, module)
    files.update(module_files)
    return entrypoint


def _as_parameter(value: Any) -> str | None:
    """Return the text that a job file with this value of a parameter would have."""
    if value is None:
        return None
    if hasattr(value, "tolist"):  # a number or an array of NumPy
        value = value.tolist()
    return str(canonical_text(value))


def _to_assignments(fields: Mapping[str, object]) -> tuple[tuple[str, str], ...]:
    """Return the values that are not None as the text that ``--set`` would get."""
    assignments = []
    for path, value in fields.items():
        if isinstance(value, (dict, list, tuple, bool)):
            assignments.append((path, json.dumps(value)))
        elif value is not None:
            assignments.append((path, str(value)))
    return tuple(assignments)


class Rounds(list[dict[str, Any]]):
    """A list of rounds that is shown as a table. ``pandas.DataFrame(rounds)`` has all columns."""

    main_metric: str | None = None
    """The metric that is shown first."""

    def _table(self) -> list[list[str]]:
        metrics = metric_columns(self, self.main_metric)
        names = ("round", *metrics, "outcome", "accepted", "late", "duration_s")
        shown = [name for name in names if any(row[name] is not None for row in self)]
        table = [shown]
        for row in self:
            table.append([_cell(row[name]) for name in shown])  # noqa: PERF401
        return table

    def __repr__(self) -> str:
        return align(self._table()) if self else "no rounds yet"

    def _repr_html_(self) -> str:
        html = ""
        for number, row in enumerate(self._table()):
            tag = "td" if number else "th"
            cells = "".join(f"<{tag}>{escape(cell)}</{tag}>" for cell in row)
            html += f"<tr>{cells}</tr>"
        return f"<table>{html}</table>"


def _read_weights(path: Path) -> Weights:
    from fedcore.aggregation.tensors.weights_file import WeightsFile

    return WeightsFile(bytearray(path.read_bytes())).tensors()


def _cell(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.4g}"
    return "" if value is None else str(value)
