"""The kinds of jobs, and the files that the coordinator can send in each."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache
from unittest.mock import patch

import numpy as np

from fedcore.aggregation.tensors.request import REQUEST
from fedcore.analyses import regression
from fedcore.analyses.boosting import Boosting, BoostingTask
from fedcore.analyses.statistics import task as statistics
from fedcore.analyses.statistics.strategy import PooledStatistics
from fedcore.strategy import in_process
from fedcore.tasks import Context
from fedcore.tasks.disclosure_thresholds import DatasetRules
from tests.fuzzing.coordinator import fast_folder
from tests.fuzzing.non_interference.tasks import make_model, make_table


@dataclass(frozen=True)
class Job:
    entrypoint: str
    draw_model: Callable
    """Takes a generator and a `Probe`, and returns the arrays of a model or request. Without a
    probe, an honest job could send it."""
    parameters: dict = field(default_factory=dict)
    methods: list | None = None
    level: str = "aggregate"
    masked: bool = True
    trains: bool = True


def _as_array(value):
    return np.frombuffer(json.dumps(value).encode(), np.uint8)


def read_call(model):
    """Return the method that a model asks for, and the reductions of the reply."""
    call = (
        json.loads(model[REQUEST].tobytes())
        if REQUEST in model
        else {"method": "train", "reply": {}}
    )
    return call["method"], {one["reduce"] for one in call["reply"].values()}


def with_reduction(request, reduction):
    call = json.loads(request[REQUEST].tobytes())
    return request | {
        REQUEST: _as_array(
            call
            | {"reply": {name: one | {"reduce": reduction} for name, one in call["reply"].items()}}
        )
    }


def _draw_model(generator, probe):
    return make_model(probe, generator.randrange(20))


def _draw_request(generator, probe):
    call = {
        "method": "count",
        "config": {},
        "reply": {"sick": {"dtype": "F64", "shape": [1], "reduce": "sum"}},
    }
    return _draw_model(generator, probe) | generator.choice([{}, {REQUEST: _as_array(call)}])


@cache
def _honest_requests(kind, strategy, create_task, **parameters):
    """Return the requests of a built-in analysis in a run on other records."""
    job, versions = JOBS[kind], []

    def take_step(*arguments, take=in_process.take_step):
        step = take(*arguments)
        versions.append(step.version.copy().tensors())
        return step

    with fast_folder() as folder, patch.object(in_process, "take_step", take_step):
        (table := folder / "table.csv").write_text(make_table(0))
        rules = DatasetRules(disclosure=job.level, secret_file=folder / "secrets" / "table")
        task = create_task(Context(0, 1, 0, job.parameters, table, dataset=rules))
        in_process.run_in_process(
            strategy, [task], parameters=parameters, task_parameters=job.parameters
        )
    return [version for version in versions if REQUEST in version]


def _distort(generator, request):
    """Scale the floats, which makes coefficients steep and moves the edges of bins."""
    factor = generator.choice([-1.0, 10.0, 100.0, 1e4])
    return {
        name: array * factor if array.dtype.kind == "f" else array
        for name, array in request.items()
    }


def _draw_statistics(generator, probe):
    request = generator.choice(_honest_requests("statistics", PooledStatistics, statistics.task))
    return _distort(generator, request) if probe else request


def _draw_regression(generator, probe):
    request = generator.choice(_honest_requests("regression", regression.strategy, regression.task))
    return _distort(generator, request) if probe else request


def _draw_trees(generator, probe):
    request = generator.choice(
        [
            one
            for one in _honest_requests("boosting", Boosting, BoostingTask, trees="2")
            if "description" in one
        ]
    )
    if not probe:
        return request
    description = json.loads(request["description"].tobytes())
    description["categories"]["sick"][0] = "nobody"  # so that only the sick are evaluated
    return _distort(generator, request) | {"description": _as_array(description)}


def _draw_boosting(generator, probe):
    any_request = generator.choice(_honest_requests("boosting", Boosting, BoostingTask, trees="2"))
    return _draw_trees(generator, probe) if probe or generator.random() < 0.5 else any_request


_TASK = Job("tests.fuzzing.non_interference.tasks:CarelessTask", _draw_model)
_STRATEGY = replace(_TASK, draw_model=_draw_request, methods=["train", "count"])
_TREES = {
    "target": "sick",
    "objective": "binary",
    "maxDepth": "2",
    "maxBins": "4",
    "validationFraction": "0.5",
}
_BOOSTING = Job(
    "fedcore.analyses.boosting:BoostingTask",
    _draw_boosting,
    {"features": "level, ward", "categorical": "ward", **_TREES},
    ["summarize", "count_categories", "count_values", "histograms"],
    "detailed",
)
JOBS = {
    "task": _TASK,
    "strategy": _STRATEGY,
    "script": Job("train.py", _draw_model, {"args": "{data}"}),
    "statistics": Job(
        "fedcore.analyses.statistics.task:task",
        _draw_statistics,
        {"columns": "{level: number, sick: [0, 1]}"},
        ["sums"],
    ),
    "regression": Job(
        "fedcore.analyses.regression:task",
        _draw_regression,
        {
            "model": "logistic",
            "formula": "sick ~ level + ward",
            "standardErrors": "robust",
            "heterogeneity": "true",
        },
        ["categories", "column_sums", "derivatives"],
    ),
    "boosting": _BOOSTING,
    "strategy without masks": replace(_STRATEGY, masked=False),
    "validation of a task": replace(_TASK, masked=False, trains=False),
    "validation of boosting": replace(
        _BOOSTING, draw_model=_draw_trees, masked=False, trains=False
    ),
}
