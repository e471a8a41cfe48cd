"""The kinds of jobs, and the files that the coordinator can send in each."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pkgutil import resolve_name
from unittest.mock import patch

import numpy as np

from fedcore.aggregation.tensors.request import REQUEST
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.strategy import in_process
from fedcore.tasks import Context
from fedcore.tasks.disclosure_thresholds import DatasetRules
from tests.fuzzing.coordinator import fast_folder
from tests.studies.fuzzing.non_interference.tasks import CODEBOOK, make_model, make_study_table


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
def _honest_requests(name, **parameters):
    """Return the requests of a built-in analysis in a run on other records."""
    analysis = resolve_name(BUILT_IN_ANALYSES[name].entrypoint)
    versions = []

    def take_step(*arguments, take=in_process.take_step):
        step = take(*arguments)
        versions.append(step.version.copy().tensors())
        return step

    with fast_folder() as folder, patch.object(in_process, "take_step", take_step):
        rules = DatasetRules(
            disclosure="detailed", pooled_thresholds=True, secret_file=folder / "secrets" / "table"
        )
        sites = 2 if "site" in parameters.get("formula", "") else 1
        tasks = []
        for index in range(sites):
            table = folder / f"{index}.csv"
            table.write_text(make_study_table(index))
            tasks.append(analysis.task(Context(index, sites, 0, parameters, table, dataset=rules)))
        in_process.run_in_process(
            analysis.strategy,
            tasks,
            parameters={"trees": "2"} if name == "boosting" else {},
            task_parameters=parameters,
        )
    return [version for version in versions if read_call(version)[0] != "train"]


def _distort(generator, request):
    """Scale the floats, which makes coefficients steep and moves the edges of bins."""
    factor = generator.choice([-1.0, 10.0, 100.0, 1e4])
    return {
        name: array * factor if array.dtype.kind == "f" else array
        for name, array in request.items()
    }


def _draw_sum(name, parameters, generator, probe):
    request = generator.choice(_honest_requests(name, **parameters))
    return _distort(generator, request) if probe else request


def _draw_trees(generator, probe):
    requests = _honest_requests("boosting", **_BOOSTING.parameters)
    request = generator.choice([request for request in requests if "description" in request])
    return _distort(generator, request) if probe else request


def _draw_boosting(generator, probe):
    any_request = _BOOSTING.draw_model(generator, None)
    return _draw_trees(generator, probe) if probe or generator.random() < 0.5 else any_request


def _analysis(name, level, **parameters):
    parameters |= {"codebook": CODEBOOK.model_dump_json(), "sites": "a b c d e"}
    analysis = BUILT_IN_ANALYSES[name]
    draw = partial(_draw_sum, name, parameters)
    return Job(analysis.task, draw, parameters, list(analysis.methods), level)


_TASK = Job("tests.studies.fuzzing.non_interference.tasks:CarelessTask", _draw_model)
_STRATEGY = replace(_TASK, draw_model=_draw_request, methods=["train", "count"])
_BOOSTING = _analysis(
    "boosting",
    "detailed",
    features="level, ward",
    target="sick",
    maxDepth="2",
    maxBins="4",
    validationFraction="0.5",
)
_TABLE = {"variables": "level, ward, very_old", "by": "sick"}
# Half of the tables get the warning that the comparison is never true.
_MODEL = {"model": "logistic", "formula": "sick ~ I(level + (age > 90)) + ward"}
JOBS = {
    "task": _TASK,
    "strategy": _STRATEGY,
    "script": Job("train.py", _draw_model, {"args": "{data}"}),
    "statistics": _analysis("statistics", "aggregate", **_TABLE),
    "regression": _analysis(
        "regression", "aggregate", **_MODEL, standardErrors="robust", heterogeneity="true"
    ),
    "boosting": replace(_BOOSTING, draw_model=_draw_boosting),
    "strategy without masks": replace(_STRATEGY, masked=False),
    "validation of a task": replace(_TASK, masked=False, trains=False),
    "validation of boosting": replace(
        _BOOSTING, draw_model=_draw_trees, masked=False, trains=False
    ),
    "private task": Job(
        "tests.studies.fuzzing.non_interference.tasks:PrivateTask",
        _draw_model,
        {"codebook": CODEBOOK.model_dump_json()},
        level="noisy",
        masked=False,
    ),
    "curves": _analysis(
        "curves", "detailed", formula="Surv(days, sick) ~ I(age > 90)", binWidth="5", maxTime="20"
    ),
    "statistics by site": _analysis("statistics", "aggregate", **_TABLE, bySite="true"),
    "pooled regression": _analysis("regression", "detailed", **_MODEL, thresholds="pooled"),
    "pooled statistics": _analysis("statistics", "detailed", **_TABLE, thresholds="pooled"),
}
_TURNS = list(JOBS)
# The kinds that have had most holes get a second turn.
_TURNS[9:9] = ["task"]
_TURNS[14:14] = ["boosting", "strategy without masks", "validation of a task"]

_FIT = json.dumps(
    {"model": "logistic", "formula": "sick ~ level", "levels": [[]], "coefficients": [0, 0.2]}
)
_LATER_JOBS = {
    "weighted statistics": _analysis("statistics", "aggregate", **_TABLE, propensity=_FIT),
    "weighted spline by site": _analysis(
        "regression",
        "aggregate",
        model="logistic",
        formula="sick ~ rcs(age, c(30, 50, 70)) + site",
        weights="age",
    ),
    "late entry and risk": _analysis(
        "regression",
        "aggregate",
        model="cox",
        formula="Surv(age / 2, age, sick) ~ level",
        times="70",
    ),
    "incidence": _analysis(
        "incidence", "detailed", formula="Surv(days, sick) ~ ward", binWidth="5", maxTime="20"
    ),
    "validation of a fit": replace(_analysis("validation", "aggregate", fit=_FIT), masked=False),
}
_SUMS = replace(_TASK, entrypoint="tests.studies.fuzzing.non_interference.sums:SummingTask")
SUM_JOBS = {"sums": _SUMS, "sums without masks": replace(_SUMS, masked=False)}
JOBS |= _LATER_JOBS | SUM_JOBS
LATER_HISTORIES = range(10_000, 11_000)
"""These kinds have their own seeds, so that the histories of former holes stay the same."""
SUM_HISTORIES = range(11_000, 12_000)


def kind_of(seed):
    """Return the kind of job in a history."""
    turns = _TURNS
    if seed in LATER_HISTORIES:
        turns = list(_LATER_JOBS)
    if seed in SUM_HISTORIES:
        turns = list(SUM_JOBS)
    return turns[seed % len(turns)]
