"""FedCore: federated learning with a declared quorum, an exact average, and rounds that survive failures.

The public API consists of the names in ``__all__`` of this package and of the modules below. Everything else is private, and may change
without notice.

- `fedcore.tasks`: write a task: a worker's data, and how it trains and evaluates a model
- `fedcore.tasks.mnist`: the demo tasks and their data
- `fedcore.tasks.statistics`: the task that describes a site's table
- `fedcore.strategy`: write a strategy: the server's side of an algorithm
- `fedcore.metrics`: metrics that equal those of the pooled data
- `fedcore.models.statistics`: the strategy that pools the statistics of the sites' tables
- `fedcore.models.regression`: regression and survival analysis from a formula
- `fedcore.models.boosting`: gradient-boosted trees
- `fedcore.models.network`: a neural network on tables
- `fedcore.prediction`: apply a finished model to a table

- `run`: trains a model on this computer, from a notebook, a script or a program
- `Run`: a run on this computer: its rounds, its weights, and its job for a cluster
- `RunError`: raised if a run cannot start, or fails
- `epochs`: lets the loop of a training script take part in a job
- `log`: reports metrics from inside that loop
- `federate`: lets a trainer of Hugging Face, Lightning or Keras take part in a job
- `__version__`: version of FedCore, with a checksum of its sources

A tracker needs no import: it is any class with the methods that docs/guides/reports.md describes.
"""

from fedcore.version import build_version as _build_version

__all__ = ["Run", "RunError", "__version__", "epochs", "federate", "log", "run"]

TYPE_CHECKING = False  # importing typing for this would take a few milliseconds
if TYPE_CHECKING:
    from fedcore.integrations.scripts.loop import epochs, log
    from fedcore.integrations.scripts.trainers import federate
    from fedcore.local.api.errors import RunError
    from fedcore.local.api.runs import Run, run

    __version__ = _build_version()
    """The version of FedCore, with a checksum of its sources."""
else:

    def __getattr__(name: str) -> object:
        """Import the run API lazily, because workers and commands need only the version."""
        if name == "__version__":
            return _build_version()
        if name in {"Run", "RunError", "run"}:
            from fedcore.local.api import runs

            return getattr(runs, name)
        if name in {"epochs", "log"}:
            from fedcore.integrations.scripts import loop

            return getattr(loop, name)
        if name == "federate":
            from fedcore.integrations.scripts.trainers import federate

            return federate
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
