"""FedCore: federated learning with a declared quorum, an exact average, and rounds that survive
failures.

The public API consists of the names in ``__all__`` of this package and of the modules below.
Everything else is private, and may change without notice.

- `fedcore.tasks`: write a task: a worker's data, and how it trains and evaluates a model
- `fedcore.tasks.mnist`: the demo tasks and their data
- `fedcore.analyses`: read a site's table
- `fedcore.strategy`: write a strategy: the server's side of an algorithm
- `fedcore.metrics`: metrics that equal those of the pooled data
- `fedcore.analyses.boosting`: gradient-boosted trees
- `fedcore.analyses.network`: a neural network on tables
- `fedcore.analyses.prediction`: apply a finished model to a table

- `run`: trains a model on this computer, at a hub or on a cluster, from a notebook or a script
- `Run`: one such job: its state, its rounds and its weights, and how to stop and resume it
- `list_runs`: lists the jobs on this computer, at a hub or on a cluster
- `sweep`: runs a job with several settings and seeds, and returns a table
- `Study`: analyzes the tables of several sites as one, from a notebook
- `RunError`: raised if a run cannot start, or fails
- `epochs`: lets the loop of a training script take part in a job
- `batches`: lets a round end within an epoch of that loop
- `sync`: exchanges the model where it stands: inside that loop, or in any other
- `Synced`: its result
- `log`: reports metrics from inside a loop
- `federate`: lets a trainer of Hugging Face, Lightning or Keras take part in a job
- `__version__`: version of FedCore, with a checksum of its sources

A tracker needs no import: it is any class with the methods that docs/guides/reports.md describes.
"""

from fedcore.version import build_version as _build_version

__all__ = [
    "Run",
    "RunError",
    "Study",
    "Synced",
    "__version__",
    "batches",
    "epochs",
    "federate",
    "list_runs",
    "log",
    "run",
    "sweep",
    "sync",
]

TYPE_CHECKING = False  # importing typing for this would take a few milliseconds
if TYPE_CHECKING:
    from fedcore.integrations.scripts.script_side.batches import batches
    from fedcore.integrations.scripts.script_side.epochs import epochs
    from fedcore.integrations.scripts.script_side.loop import log
    from fedcore.integrations.scripts.script_side.sync import Synced, sync
    from fedcore.integrations.scripts.trainers import federate
    from fedcore.jobs.python_api.errors import RunError
    from fedcore.jobs.python_api.runs import Run, list_runs, run
    from fedcore.jobs.python_api.sweep import sweep
    from fedcore.jobs.study.session import Study

    __version__ = _build_version()
    """The version of FedCore, with a checksum of its sources."""
else:

    def __getattr__(name: str) -> object:  # noqa: PLR0911 - a table of names
        """Import the run API lazily, because workers and commands need only the version."""
        if name == "__version__":
            return _build_version()
        if name in {"Run", "RunError", "list_runs", "run"}:
            from fedcore.jobs.python_api import runs

            return getattr(runs, name)
        if name == "sweep":
            from fedcore.jobs.python_api.sweep import sweep

            return sweep
        if name == "Study":
            from fedcore.jobs.study.session import Study

            return Study
        if name == "batches":
            from fedcore.integrations.scripts.script_side.batches import batches

            return batches
        if name == "epochs":
            from fedcore.integrations.scripts.script_side.epochs import epochs

            return epochs
        if name in {"Synced", "sync"}:
            from fedcore.integrations.scripts.script_side import sync

            return getattr(sync, name)
        if name == "log":
            from fedcore.integrations.scripts.script_side.loop import log

            return log
        if name == "federate":
            from fedcore.integrations.scripts.trainers import federate

            return federate
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
