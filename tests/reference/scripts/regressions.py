"""Random scripts and their jobs that have revealed bugs.

They are written out, because a seed draws another script when the idioms change.
"""

from tests.reference.jobs import Faults, Scenario
from tests.reference.scripts.idioms import BASE, PLAIN, write


def _job(seed, idioms, spec, faults):
    return write(PLAIN | idioms), Scenario(seed, BASE | spec, faults, is_random=True)


SUPERSEDED_WHILE_TRAINING = _job(
    149,
    {
        "loader": "shuffled",
        "interval": "step",
        "accumulation": 2,
        "freezing": "new group",
        "noise": True,
        "sync inside": True,
        "dtype": "float64",
    },
    {"rounds": 2, "workers.replicas": 3, "workload.epochs": 1, "quorum.graceSeconds": 5},
    Faults(worker_crashes={6}, slow={(1, 1): 30.0}),
)
REVEALING = [
    _job(
        6,
        {
            "loader": "shuffled",
            "optimizer": "AdamW",
            "scheduler": "linear",
            "zero_grad": "before the batch",
            "layer": "Dropout(0.2)",
            "tied": True,
            "freezing": "at first",
            "ema": "beside the model",
            "evaluates": True,
            "loop": "bare sync",
            "optional object": True,
            "dtype": "float64",
        },
        {"rounds": 2, "workers.replicas": 3, "workload.epochs": 3, "workload.policy": "balanced"},
        Faults(worker_crashes={5}, slow={(0, 1): 9.0}),
    ),
    _job(
        0,
        {
            "loader": "batches as items",
            "optimizer": "AdamW",
            "interval": "step",
            "accumulation": 8,
            "zero_grad": "in place",
            "layer": "BatchNorm1d(3)",
            "tied": True,
            "freezing": "new group",
            "evaluates": True,
            "loop": "from one",
            "sync inside": True,
            "optional object": True,
            "dtype": "float64",
        },
        {"rounds": 4, "workers.replicas": 1, "workload.epochs": 3, "quorum.graceSeconds": 5},
        Faults(worker_crashes={9, 4}),
    ),
    _job(
        2,
        {
            "scheduler": "by hand",
            "interval": "step",
            "accumulation": 2,
            "zero_grad": "in place",
            "layer": "Dropout(0.2)",
            "evaluates": True,
            "loop": "trees",
            "optional object": True,
            "dtype": "float64",
        },
        {"rounds": 4, "workers.replicas": 3, "workload.epochs": 2, "quorum.graceSeconds": 5},
        Faults(worker_crashes={10, 3}, first_rounds=2),
    ),
    _job(
        3,
        {
            "loader": "sampler",
            "scheduler": "cosine",
            "interval": "step",
            "zero_grad": "in place",
            "layer": "BatchNorm1d(3)",
            "freezing": "always",
            "ema": "in the model",
            "noise": True,
            "evaluates": True,
            "loop": "bare sync",
            "optional object": True,
            "dtype": "float64",
        },
        {"rounds": 4, "workers.replicas": 3, "workload.epochs": 1, "quorum.graceSeconds": 5},
        Faults(coordinator_crashes={6}, first_rounds=3),
    ),
    _job(
        17,
        {
            "loader": "batches as items",
            "optimizer": "AdamW",
            "scheduler": "cosine",
            "interval": "step",
            "accumulation": 2,
            "last batches": "carry over",
            "freezing": "later",
            "ema": "in the model",
            "noise": True,
            "evaluates": True,
            "loop": "endless",
            "sync inside": True,
            "optional object": True,
            "dtype": "float64",
        },
        {"rounds": 4, "workers.replicas": 3, "workload.epochs": 3, "quorum.graceSeconds": 5},
        Faults(worker_crashes={14, 6}, coordinator_crashes={3}, slow={(2, 3): 30.0}),
    ),
    _job(
        34,
        {
            "loader": "batch sampler",
            "scheduler": "step",
            "accumulation": 8,
            "layer": "BatchNorm1d(3)",
            "tied": True,
            "freezing": "at first",
            "sync inside": True,
            "optional object": True,
            "dtype": "float64",
        },
        {"rounds": 3, "workers.replicas": 3, "workload.epochs": 3, "quorum.graceSeconds": 5},
        Faults(slow={(2, 1): 30.0}),
    ),
    _job(
        35,
        {
            "loader": "own sampler",
            "scheduler": "plateau",
            "batches": "without a length",
            "edited rate": True,
            "dtype": "float64",
        },
        {"rounds": 3, "workers.replicas": 1, "workload.epochs": 2},
        Faults(first_rounds=2, loading_seconds=3.0),
    ),
]
"""These jobs reveal each bug in mutations.py that shows between epochs. CI runs them."""
