"""FedCore: federated learning with a declared quorum, an exact average, and rounds that survive
failures.

The public API consists of the names in ``__all__`` of this package and of the modules below.
Everything else is private, and may change without notice.

- `fedcore.tasks`: write a task: a worker's data, and how it trains and evaluates a model
- `fedcore.tasks.mnist`: the demo tasks and their data
- `fedcore.strategy`: write a strategy: the server's side of an algorithm
- `fedcore.metrics`: metrics that equal those of the pooled data

- `run`: trains a model on this computer or on a cluster, from a notebook or a script
- `Run`: one such job: its state, its rounds and its weights, and how to stop and resume it
- `list_runs`: lists the jobs on this computer or on a cluster
- `sweep`: runs a job with several settings and seeds, and returns a table
- `RunError`: raised if a run cannot start, or fails
- `epochs`: lets the loop of a training script take part in a job
- `batches`: lets a round end within an epoch of that loop
- `sync`: exchanges the model where it stands: inside that loop, or in any other
- `Synced`: its result
- `Stored`: marks an agreed value that is stored in the model's file
- `log`: reports metrics from inside a loop
- `federate`: lets a trainer of Hugging Face, Lightning or Keras take part in a job
- `sum_across_sites`: adds up counts or totals of all sites, before the training
- `fit_across_sites`: fits scikit-learn's scaler or imputer to the rows of all sites
- `__version__`: version of FedCore, with a checksum of its sources

A tracker needs no import: it is any class with the methods that docs/guides/reports.md describes.
"""

from fedcore.version import build_version as _build_version

__all__ = [
    "Run",
    "RunError",
    "Stored",
    "Synced",
    "__version__",
    "batches",
    "epochs",
    "federate",
    "fit_across_sites",
    "list_runs",
    "log",
    "run",
    "sum_across_sites",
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
    from fedcore.sums.calls import sum_across_sites
    from fedcore.sums.estimators import fit_across_sites
    from fedcore.tasks.labels import Stored

    __version__ = _build_version()
    """The version of FedCore, with a checksum of its sources."""
else:
    _SCRIPTS = "fedcore.integrations.scripts"
    _NAMES_BY_MODULE = {
        "fedcore.jobs.python_api.runs": ("Run", "RunError", "list_runs", "run"),
        "fedcore.jobs.python_api.sweep": ("sweep",),
        "fedcore.sums.calls": ("sum_across_sites",),
        "fedcore.sums.estimators": ("fit_across_sites",),
        "fedcore.tasks.labels": ("Stored",),
        f"{_SCRIPTS}.script_side.batches": ("batches",),
        f"{_SCRIPTS}.script_side.epochs": ("epochs",),
        f"{_SCRIPTS}.script_side.loop": ("log",),
        f"{_SCRIPTS}.script_side.sync": ("Synced", "sync"),
        f"{_SCRIPTS}.trainers": ("federate",),
    }

    def __getattr__(name: str) -> object:
        """Import the API lazily, because workers and commands need only the version."""
        from importlib import import_module

        if name == "__version__":
            return _build_version()
        for module, names in _NAMES_BY_MODULE.items():
            if name in names:
                return getattr(import_module(module), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
