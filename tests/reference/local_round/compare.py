"""Run a recipe as a job, and compare each round with the plain loop, given the recorded work."""

import math
import sys
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
from pydantic import ValidationError

from fedcore.integrations.scripts.worker_side.task import ScriptTask
from fedcore.protocol.strategy import CONTROL_PREFIX, GENERATION
from fedcore.spec import Spec
from fedcore.tasks import TorchTask
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, nest
from tests.reference.local_round.plain_loop import PlainSite
from tests.reference.scripts.compare import counted_updates
from tests.reference.scripts.threads import script_threads, timed_loading, with_virtual_time
from tests.support.caveats import workers_by_kind

TOLERANCE = 2e-5
MAX_MISSED_ROUNDS = 3
"""The late round, one in which the site is loading, and one whose start it has missed."""


class RecordedOrder(NamedTuple):
    """What a site has been given for a round."""

    round: int
    seed: int
    model: np.ndarray
    control: np.ndarray | None
    generation: int


def to_vector(weights):
    kernel, bias = sorted(weights.values(), key=np.size, reverse=True)
    return np.concatenate([kernel.ravel(), bias]).astype(np.float64)


@contextmanager
def recording():
    """Let training take virtual time. Yield its orders and its changes of control variates."""
    orders, changes = {}, {}

    def record(train, index, weights, work):
        control = to_vector(work.extra) if work.extra else None
        generation = work.config.get(GENERATION, 0)
        order = RecordedOrder(work.round, work.seed, to_vector(weights), control, generation)
        orders[work.round, index] = order
        trained = train(with_virtual_time(index, work))
        controls = {name: trained.weights.get(name) for name in work.extra}
        if controls and any(name.startswith(CONTROL_PREFIX) for name in trained.weights):
            changes[work.round, index] = to_vector(controls)
        return trained

    def train_script(task, weights, work, train=ScriptTask.train):
        return record(lambda timed: train(task, weights, timed), task._job.index, weights, work)

    def train_task(task, module, weights, work, train=TorchTask._train):
        index = task._context.index
        return record(lambda timed: train(task, module, weights, timed), index, weights, work)

    with (
        patch.object(ScriptTask, "train", train_script),
        patch.object(TorchTask, "_train", train_task),
        timed_loading(),
    ):
        yield orders, changes


def expected_refusals(recipe, spec):
    """Return the causes for which a worker may refuse a job that is valid."""
    has_scaffold = "strategy.entrypoint" in spec
    is_trainer = recipe.way not in {"task", "script"}
    causes = {
        "without momentum": has_scaffold and recipe.momentum,
        "needs a PyTorch module": recipe.way == "keras"
        and (has_scaffold or "workload.proximalMu" in spec),
        "set spec.workload.steps": is_trainer and recipe.is_stream and "workload.steps" not in spec,
    }
    return [cause for cause, applies in causes.items() if applies]


def check(recipe, scenario, folder):
    """Raise `AssertionError` unless the job equals the plain loop, or is rightly refused.

    Return the fraction of the work of each update that has counted, by round and worker.
    """
    spec = scenario.spec
    try:
        Spec.model_validate(nest(spec))
    except ValidationError as error:
        if "control variates assume the full work" not in str(error):
            raise
        return {}

    # A coordinator that is down misses why its workers have left.
    refusals = expected_refusals(recipe, spec)
    if refusals:
        scenario = replace(scenario, faults=Faults())
    (folder / f"way_{scenario.seed}.py").write_text(recipe.text())
    threads = script_threads(recipe.text(), folder)
    with patch.object(sys, "path", [str(folder), *sys.path]), threads, recording() as recorded:
        record = run_job(scenario, folder)

    message = record.summary["message"]
    if refusals:
        assert any(cause in message for cause in refusals), message
        return {}
    assert record.summary["phase"] == "Succeeded", message
    assert workers_by_kind(record.summary).keys() <= {"rare_checkpoints"}, record.summary["caveats"]
    fractions = _compare_rounds(recipe, spec, record, *recorded)
    _check_late_sites_return(scenario, fractions)
    return fractions


def _check_late_sites_return(scenario, counted):
    """Without crashes and sampling, a site that is late once misses only a few rounds."""
    faults, spec = scenario.faults, scenario.spec
    if faults.worker_crashes or faults.coordinator_crashes or "quorum.workersPerRound" in spec:
        return
    for index in range(spec["workers.replicas"]):
        missed = [
            number for number in range(1, spec["rounds"] + 1) if (number, index) not in counted
        ]
        assert len(missed) <= MAX_MISSED_ROUNDS, f"worker {index} has missed the rounds {missed}"


def _compare_rounds(recipe, spec, record, orders, changes):
    fractions = {}
    for key, event in counted_updates(record.events).items():
        if "workload.steps" in spec:
            fractions[key] = event["steps"] / spec["workload.steps"]
        else:
            fractions[key] = event["epochs"] / spec["workload.epochs"]

    sites = [PlainSite(index, recipe, spec) for index in range(spec["workers.replicas"])]
    models = {number: order.model for (number, _), order in orders.items()}
    models[spec["rounds"] + 1] = to_vector(record.model)
    for number in range(1, spec["rounds"] + 1):
        trained, weights = [], []
        for index in (index for at, index in fractions if at == number):
            fraction = fractions[number, index]
            model, change = sites[index].train(orders[number, index], fraction)
            trained.append(model)
            weights.append(round(sites[index].samples / math.sqrt(fraction)))
            if change is not None:
                np.testing.assert_allclose(changes[number, index], change, atol=100 * TOLERANCE)
        expected = np.average(trained, 0, weights)
        np.testing.assert_allclose(
            models[number + 1], expected, atol=TOLERANCE, err_msg=f"round {number}, {fractions}"
        )
    return fractions
