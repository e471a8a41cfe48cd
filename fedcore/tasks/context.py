"""The context of a task: its worker, its parameters, its data and its state."""

from __future__ import annotations

import atexit
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping  # noqa: TC003 - users may read the type hints of this interface at run time
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore.protocol.caveats import CaveatList
from fedcore.protocol.work_terms import WorkTerms
from fedcore.tasks.disclosure_thresholds import DatasetRules  # noqa: TC001 - users may read the type hints of this interface at run time
from fedcore.tasks.sums import Sums
from fedcore.tasks.task import Weights  # noqa: TC001 - users may read the type hints of this interface at run time

if TYPE_CHECKING:
    from fedcore.protocol.messages import Welcome


HOW_TO_GIVE_DATA = "pass --data PATH, or on a cluster, mount it with spec.workers.data"
UNTRAINED_PERSONAL_LAYERS = (
    "the model has personal layers, which a worker that only evaluates has never trained; use the "
    "metrics of the workers that train, or share all layers"
)


def temporary_state_dir() -> Path:
    """Create a folder that is removed when this process ends."""
    path = Path(tempfile.mkdtemp(prefix="fedcore-state-"))
    atexit.register(shutil.rmtree, path, ignore_errors=True)
    return path


@dataclass(frozen=True, slots=True)
class RunRules:
    """What holds only in a run that has begun in format 4 or later."""

    shares_seed: bool = False
    """Whether all workers without a secret seed create their tasks with that of worker 0."""
    needs_samples: bool = False
    """Whether a stream has to state its samples, because they weight its update."""


@dataclass(frozen=True, slots=True)
class Context:
    """Argument of an entrypoint: the worker for which it creates the task.

    Attributes
    ----------
    index : int
        Index of this worker, 0 to ``replicas - 1``; determines its partition of the data.
    replicas : int
        Number of workers that train, in the job file when this one registered.
    seed : int
        ``spec.seed``. Partition a shared dataset by (index, replicas, seed) only, so that the
        partitions are consistent.
    parameters : mapping of str to str
        ``spec.task.parameters`` as text; `fedcore.tasks.parse_parameters` gives them types.
    data_dir : Path or None
        Folder or file with the dataset, from ``--data``, ``workers.data`` or a site's policy.
    state_dir : Path
        This worker's private folder, readable only by its user. It survives restarts, for example
        to keep optimizers and scalers. A `Context` created without it, as in tests, gets a
        temporary folder.
    dataset : DatasetRules or None
        The site's rules for this data; None if the worker has no policy.
    log : callable (str) -> None
        Writes one line to the worker's log. ``fedcore run`` repeats lines that start with
        ``warning: `` at the end of the run.
    private : bool, default False
        Whether the job has ``spec.privacy`` for records or patients; also on a worker that only
        evaluates, although it adds no noise.
    state : dict of str to ndarray
        Arrays by name that this client carries from round to round, such as personal layers or
        control variates. Changes made in ``train`` are kept, also across restarts, only if that
        update counts; other changes are discarded. The dict is refilled before each call, so read
        it there instead of keeping its arrays. What the entrypoint puts into it is the state before
        the first round.
    job_dir : Path or None
        Folder of the job file, if it is on this machine, as with ``fedcore run``.
    terms : WorkTerms
        The job's settings of local training, such as ``terms.proximal_mu``.
    is_baseline : bool, default False
        Whether this task trains a baseline (``evaluation.baselines``) after the job's own task has
        finished. It has its own ``state_dir``, and should not overwrite the other task's files.
    caveats : CaveatList
        What FedCore's checks have noticed about the task. The job's result shows it.
    sums : Sums
        What `fedcore.sum_across_sites` uses. By default, each total is the task's own value.
    run_rules : RunRules
        For FedCore's own use.
    """

    index: int
    replicas: int
    seed: int
    parameters: Mapping[str, str] = field(default_factory=dict)
    data_dir: Path | None = None
    state_dir: Path = field(default_factory=temporary_state_dir)
    dataset: DatasetRules | None = None
    log: Callable[[str], None] = print
    private: bool = False
    state: Weights = field(default_factory=dict)
    job_dir: Path | None = None
    terms: WorkTerms = field(default_factory=WorkTerms, kw_only=True)
    is_baseline: bool = field(default=False, kw_only=True)
    caveats: CaveatList = field(default_factory=CaveatList, kw_only=True, repr=False, compare=False)
    sums: Sums = field(default_factory=Sums, kw_only=True, repr=False, compare=False)
    run_rules: RunRules = field(default_factory=RunRules, kw_only=True, repr=False, compare=False)

    @property
    def evaluate_only(self) -> bool:
        """Whether this worker evaluates without training (``workers.evaluators``).

        Its index is then ``replicas`` or more.
        """
        return self.index >= self.replicas

    @property
    def device(self) -> str:
        """The worker's PyTorch device: an accelerator such as ``"cuda:0"``, or else ``"cpu"``.

        Workers on one machine are assigned to its accelerators round-robin. This imports PyTorch.
        """
        from fedcore.tasks.torch.devices import worker_device

        return worker_device(self.index)


def context_arguments(welcome: Welcome) -> dict[str, Any]:
    """Return the arguments of a `Context` that follow from the job, as a welcome describes it."""
    index = welcome.index
    is_private = welcome.privacy is not None
    if welcome.evaluator is not None:
        # The tasks of the evaluators are numbered after those that train.
        index = welcome.replicas + welcome.evaluator
        is_private = bool(welcome.trained_privately)
    is_new_run = welcome.run_format is not None
    has_weights = welcome.replicas > 1 and welcome.evaluator is None and not welcome.equal_weights
    return {
        "run_rules": RunRules(shares_seed=is_new_run, needs_samples=is_new_run and has_weights),
        "index": index,
        "replicas": welcome.replicas,
        "seed": welcome.seed,
        "parameters": welcome.parameters,
        "private": is_private,
        "terms": welcome.work_terms,
    }


_current: ContextVar[Context | None] = ContextVar("fedcore_context", default=None)


@contextmanager
def creating_task(context: Context) -> Iterator[None]:
    """Make the context known to `current_context` while the entrypoint runs."""
    token = _current.set(context)
    try:
        yield
    finally:
        _current.reset(token)


def current_context() -> Context | None:
    """Return the context of the task that is being created; None outside of an entrypoint.

    Classes such as `TorchTask` use it, so that users need not pass the context on.
    """
    return _current.get()
