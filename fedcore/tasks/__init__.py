"""The public API for writing tasks.

A task defines a worker's data and how it trains and evaluates a model.

``spec.task.entrypoint`` names a callable that takes a `Context` and returns the task.

- `Task`: methods that every task has: ``samples``, ``initial_weights``, ``train``
- `Evaluates`: optional methods, to evaluate a model: ``eval_samples``, ``evaluate``
- `Finishes`: an optional method, to keep or use the final model: ``finish``
- `TracksAccepted`: an optional method, to commit files after an update has counted: ``accepted``
- `HasRoles`: an optional method, to name the tensors that are not trained: ``roles``
- `HasFingerprint`: an optional method, to check that workers agree on what is not sent:
  ``fingerprint``
- `TrainsPrivately`: an optional method, for differential privacy: ``private_batch_size``
- `HasPatients`: optional methods, to protect patients instead of records: ``patients``,
  ``eval_patients``
- `EvaluatesRecords`: an optional method, for metrics with differential privacy:
  ``evaluate_records``
- `PoolsData`: an optional method, for the pooled baseline of a simulation: ``pool``
- `PrivateSteps`: batches, clipping and noise for DP-SGD
- `client_method`: marks a further method that strategies may call
- `DeclinedError`: raised by such a method to refuse a request
- `Weights`: numpy arrays by name
- `Context`: argument of the entrypoint: index of the worker, number of workers, parameters, data,
  state
- `DatasetRules`: part of the context: the columns and thresholds that a site has set for its data
- `WorkTerms`: part of the context: the job's settings of local training
- `Work`: argument of ``train``: epochs, seed, round, progress
- `Checkpoints`: part of it: lets a loop of your own survive a restart within a round
- `Trained`: result of ``train``
- `Evaluated`: result of ``evaluate``
- `TorchTask`: a complete task from a PyTorch module, an optimizer, a loss and data
- `PrivateTorchTask`: the same with differential privacy
- `from_state`: for a training loop of your own: returns the tensors of a PyTorch module as arrays
- `to_state`: the inverse: copies arrays to the tensors of a module
- `Batches`: indices of the samples in each batch, in an order that depends on a seed
- `report_progress`: keeps a long training or evaluation from being restarted as stalled
- `parse_parameters`: turns ``spec.task.parameters`` into a dataclass of typed values
- `InvalidParameterError`: raised for a parameter that the task does not accept
- `checked_by`: adds a check to run before anything starts, in ``fedcore validate`` and
  ``fedcore run``
- `parse_partition`: reads a `Partition` from a parameter: random, iid, dirichlet(ALPHA) or
  shards(K)
- `Partition`: partitions one dataset among the workers, for demos and experiments
- `partition_by_column`: partitions the rows of a table by a column, such as the hospital
- `evaluation_share`: divides a test set among the workers
- `TaskSetupError`: raised if a model or dataset does not fit these classes and functions
- `TableError`: raised if a table is ambiguous, or does not fit its declared format
- `NotPrivateError`: raised if a model cannot be trained with differential privacy
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from fedcore.protocol.work_terms import WorkTerms
from fedcore.tasks.batches import Batches
from fedcore.tasks.checkpoints import Checkpoints
from fedcore.tasks.client_methods import client_method
from fedcore.tasks.context import Context
from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.errors import (
    DeclinedError,
    InvalidParameterError,
    NotPrivateError,
    TableError,
    TaskSetupError,
)
from fedcore.tasks.parameters import parse_parameters
from fedcore.tasks.partition import (
    Partition,
    evaluation_share,
    parse_partition,
    partition_by_column,
)
from fedcore.tasks.private_steps import PrivateSteps
from fedcore.tasks.stall_clock_reset import report_progress
from fedcore.tasks.task import (
    Evaluated,
    Evaluates,
    EvaluatesRecords,
    Finishes,
    HasFingerprint,
    HasPatients,
    HasRoles,
    PoolsData,
    Task,
    TracksAccepted,
    Trained,
    TrainsPrivately,
    Weights,
    Work,
)

__all__ = [
    "Batches",
    "Checkpoints",
    "Context",
    "DatasetRules",
    "DeclinedError",
    "Evaluated",
    "Evaluates",
    "EvaluatesRecords",
    "Finishes",
    "HasFingerprint",
    "HasPatients",
    "HasRoles",
    "InvalidParameterError",
    "NotPrivateError",
    "Partition",
    "PoolsData",
    "PrivateSteps",
    "PrivateTorchTask",
    "TableError",
    "Task",
    "TaskSetupError",
    "TorchTask",
    "TracksAccepted",
    "Trained",
    "TrainsPrivately",
    "Weights",
    "Work",
    "WorkTerms",
    "checked_by",
    "client_method",
    "evaluation_share",
    "from_state",
    "parse_parameters",
    "parse_partition",
    "partition_by_column",
    "report_progress",
    "to_state",
]

if TYPE_CHECKING:
    from fedcore.tasks.torch.private_task import PrivateTorchTask
    from fedcore.tasks.torch.state import from_state, to_state
    from fedcore.tasks.torch.task import TorchTask
else:
    # Imported lazily: PyTorch takes seconds to import and may not be installed.
    _LAZY_MODULES = {
        "TorchTask": "fedcore.tasks.torch.task",
        "PrivateTorchTask": "fedcore.tasks.torch.private_task",
        "from_state": "fedcore.tasks.torch.state",
        "to_state": "fedcore.tasks.torch.state",
    }

    def __getattr__(name: str) -> Any:
        """Import a module when one of its names is used."""
        if name in _LAZY_MODULES:
            return getattr(import_module(_LAZY_MODULES[name]), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
