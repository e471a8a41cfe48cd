"""Whole jobs with a strategy, in one process."""

import inspect
import shutil
from dataclasses import replace

import numpy as np
import pytest

from fedcore.aggregation.tensors.request import RequestFile
from fedcore.protocol.auth.tokens import read_or_create_seed
from fedcore.protocol.strategy import StepOrder
from fedcore.strategy.step import take_step
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, expand
from tests.strategy import study

SECURE, SITES = {"security.secureAggregation.mode": "required"}, {"workers.sites": True}
SIMULATED = {"workers.replicas": 2, "simulation.clients": 4}
WAYS = {
    "secure": SECURE,
    "sites": SITES,
    "simulated": SIMULATED,
    "sampled": {"quorum.workersPerRound": 2},
    "sampled clients": SIMULATED | {"simulation.clientsPerRound": 2},
    "half a quorum": {"quorum.percent": 50, "quorum.graceSeconds": 0},
    "evaluator": {"workers.evaluators": 1},
}


def run(folder, strategy, options=None, faults=None, **habits):
    folder.mkdir(exist_ok=True)
    own = {
        "strategy.entrypoint": f"{study.__name__}:{strategy}",
        "strategy.methods": study.METHODS,
        "rounds": 6,
    }
    spec = expand(
        {
            **own,
            "task.entrypoint": f"{study.__name__}:Regression",
            "task.parameters": habits,
            **(options or {}),
        }
    )
    return run_job(Scenario(0, spec, faults or Faults()), folder)


def as_bytes(model):
    return {name: array.tobytes() for name, array in model.items()}


def ending(record):
    return record.summary["reason"], record.summary["message"]


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return run(tmp_path_factory.mktemp("plain"), "least_squares")


def check_pooled(model, clients):
    x, y = study.pooled(clients)
    np.testing.assert_allclose(
        model["beta"], np.linalg.lstsq(x - x.mean(axis=0), y, rcond=None)[0], rtol=1e-12
    )


def test_a_chain_gives_the_result_of_the_pooled_rows(plain):
    check_pooled(plain.model, range(4))
    assert (*ending(plain), plain.summary["rounds_completed"]) == ("Completed", "converged", 3)
    assert [as_bytes(plain.finished[index]) for index in range(4)] == [as_bytes(plain.model)] * 4


def test_metrics_of_the_strategy_stand_beside_those_of_the_clients(plain):
    evaluated = {
        event["version"]: set(event["metrics"])
        for event in plain.events
        if event["event"] == "evaluated"
    }
    assert evaluated == {2: {"step"}, 3: {"step", "loss"}}
    assert plain.summary["metrics_server"] == ["step"]


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
def test_sums_cover_all_clients_however_the_job_runs(way, plain, tmp_path):
    record = run(tmp_path, "least_squares", WAYS[way], Faults(slow={(3, 2): 30.0}))
    assert as_bytes(record.model) == as_bytes(plain.model)
    assert (tmp_path / "run/results/rows.txt").read_text() == "82 rows of 4 clients"


def test_the_strategy_of_a_job_with_sites_draws_secret_numbers(tmp_path):
    def model(name, options=None):
        return as_bytes(run(tmp_path / name, "Noisy", options).model)

    assert (
        model("local")
        == model("local again")
        != (first := model("sites", SITES))
        != model("sites again", SITES)
    )
    shutil.copytree(tmp_path / "sites/run/state", tmp_path / "same secret/run/state")
    assert model("same secret", SITES) == first
    secret = read_or_create_seed(tmp_path / "sites/run/state/.strategy-seed").encode()
    assert [
        path.name
        for path in (tmp_path / "sites").rglob("*")
        if path.is_file() and secret in path.read_bytes()
    ] == [".strategy-seed"]


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, SECURE, SIMULATED], ids=["plain", "secure", "simulated"])
def test_restarts_change_no_byte(options, tmp_path):
    expected = run(tmp_path / "control", "descent", {"rounds": 4})
    faults = Faults(coordinator_crashes={9, 22, 35}, worker_crashes={14, 27})
    record = run(
        tmp_path / "faults",
        "descent",
        {"rounds": 4, "evaluation.metric": "loss", **options},
        faults,
    )
    assert record.events[-1]["resume"] > 0
    assert (record.summary["reason"], record.summary["rounds_completed"]) == ("Completed", 4)
    assert as_bytes(record.model) == as_bytes(expected.model)
    assert set(record.model) == set(record.best) == {"center", "beta"}
    assert record.summary["metrics"] == pytest.approx(expected.summary["metrics"])


def test_reductions_of_single_replies(tmp_path):
    parameters = {"reduce": "min max each mean sum", "clients": "31"}
    record = run(tmp_path, "Collect", {"strategy.parameters": parameters})
    each = np.stack([study.rows(index)[1][:2] for index in (1, 3)])
    expected = {
        "min": each.min(0),
        "max": each.max(0),
        "each": each,
        "mean": np.average(each, 0, [17, 31]),
        "sum": each.sum(0),
    }
    for name, array in (expected | {"clients": [1, 3]}).items():
        np.testing.assert_allclose(record.model[name], array, rtol=1e-15)
    assert {client for client, _ in record.trainings} == {1, 3}


@pytest.mark.parametrize(
    "faults", [Faults(), Faults(coordinator_crashes={6})], ids=["calm", "coordinator killed"]
)
def test_concat_takes_any_length(faults, tmp_path):
    record = run(tmp_path, "Collect", {"strategy.parameters": {"reduce": "concat"}}, faults)
    np.testing.assert_array_equal(record.model["concat"], study.pooled(range(4))[1])


def test_single_replies_are_refused_before_any_is_sent(tmp_path):
    record = run(tmp_path, "Collect", {"strategy.parameters": {"reduce": "each"}, **SECURE})
    assert ending(record)[0] == "StrategyFailed"
    assert "with secure aggregation" in ending(record)[1]
    assert not record.trainings


def descend(folder, then, options):
    return run(
        folder,
        "Descent",
        {
            "strategy.methods": ["train"],
            "strategy.parameters": {"then": then},
            "rounds": 3,
            **options,
        },
    )


@pytest.mark.parametrize(
    ("then", "options", "why"),
    [
        (
            "sum",
            {"aggregation.clipNorm": 1.0},
            "aggregation.clipNorm cannot be used with a strategy that does more than train",
        ),
        (
            "part",
            {"transport.compression": True},
            "transport.compression cannot be used with a strategy that does more than train",
        ),
        (
            "grow",
            {"transport.compression": True},
            "the weights differ from the previous round's in the name, dtype or shape of center",
        ),
        (
            "extra",
            {"evaluation.baselines": True},
            "evaluation.baselines cannot be used with a request with extra",
        ),
    ],
)
def test_a_request_that_an_option_rules_out_fails_before_it_is_sent(then, options, why, tmp_path):
    record = descend(tmp_path, then, options)
    reason, message = ending(record)
    assert (reason, why in message, "in request:" in message) == ("StrategyFailed", True, True), (
        message
    )
    assert {number for _, number in record.trainings} == {1}


def test_a_bad_request_names_its_round_and_the_round_that_is_lost(tmp_path):
    record = descend(tmp_path, "sum", {"aggregation.clipNorm": 1.0})
    assert (
        "the request for round 2 cannot be used, so the result of round 1 is not saved: "
        in ending(record)[1]
    )
    assert record.summary["rounds_completed"] == 0, "a resumed run repeats round 1"


def test_workers_are_told_if_plain_training_needs_every_client():
    order = StepOrder(parameters={"then": "all"}, rounds=3)
    first = take_step(study.Descent, order, None)
    second = take_step(
        study.Descent, replace(order, round=1), first.version, first.state, [first.version.copy()]
    )
    assert RequestFile.read(first.version) is None
    assert RequestFile.read(second.version).call.needs_all


@pytest.mark.parametrize("then", ["sum", "grow"])
def test_without_such_an_option_the_request_is_answered(then, tmp_path):
    assert ending(descend(tmp_path, then, {}))[0] == "Completed"


def test_baselines_are_missing_rather_than_trained_with_other_configs(tmp_path, monkeypatch):
    monkeypatch.setattr("fedcore.simulation.baselines.rounds._MAX_CONFIG_CHARS", 10)
    record = descend(tmp_path, "config", {"evaluation.baselines": True})
    missing = [event["reason"] for event in record.events if event["event"] == "baseline_missing"]
    assert (ending(record)[0], len(missing)) == ("Completed", 4)
    assert all("the configs of the strategy's requests" in reason for reason in missing)
    assert "alone" not in {
        event["model"] for event in record.events if event["event"] == "site_evaluated"
    }


def test_compressed_downloads_do_not_round_the_result_of_done(tmp_path):
    record = descend(tmp_path, "done", {"transport.compression": True})
    assert record.model["center"].tolist() == [0, 1 / 7, 2 / 7]
    assert [as_bytes(record.finished[index]) for index in range(4)] == [as_bytes(record.model)] * 4


def test_a_strategy_may_be_done_at_once(tmp_path):
    record = run(tmp_path, "Empty")
    assert (ending(record), record.model) == (("Completed", ""), {})
    assert (tmp_path / "run/results/answer.txt").read_text() == "42"


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "names"),
    [
        ({}, "worker-0: declined: only 10 rows; worker-2: declined: only 24 rows"),
        (SECURE, "worker-0: declined: only 10 rows; worker-2: declined: only 24 rows"),
        (
            SITES,
            (
                "site-0: declined; the reason is in its own log; site-2: declined; the reason is "
                "in its own log"
            ),
        ),
        (
            SIMULATED,
            (
                "worker-0: declined: client 0: only 10 rows; worker-1: declined: client 2: only "
                "24 rows"
            ),
        ),
    ],
)
def test_clients_that_decline_are_named(options, names, tmp_path):
    record = run(tmp_path, "least_squares", options, declines="0@2 2@2")
    assert ending(record) == (
        "StrategyFailed",
        f"derivatives() in round 2 needs every client: {names}",
    )


def test_a_quorum_goes_on_without_a_client_that_declines(tmp_path):
    record = run(tmp_path, "descent", {"quorum.percent": 75, "rounds": 2}, declines="1@2")
    assert [event["accepted"] for event in record.events if event["event"] == "round_closed"] == [
        4,
        3,
    ]


@pytest.mark.parametrize("options", [{}, SECURE, SIMULATED], ids=["plain", "secure", "simulated"])
def test_a_sum_never_leaves_out_an_invalid_reply(options, tmp_path):
    reason, message = ending(run(tmp_path, "least_squares", options, diverges="1@2"))
    assert reason == "StrategyFailed"
    assert "worker-1: its reply was rejected" in message or "client 1: " in message


def test_a_sum_is_refused_rather_than_rounded(plain, tmp_path):
    reason, message = ending(
        run(tmp_path / "a", "least_squares", SECURE | {"transport.exactBytes": 1000})
    )
    assert reason == "StrategyFailed"
    assert message.startswith(
        "secure aggregation would round the sum of hessian from derivatives()"
    )
    enough = run(
        tmp_path / "b", "least_squares", SECURE | {"transport.exactBytes": int(message.split()[-1])}
    )
    assert as_bytes(enough.model) == as_bytes(plain.model)


def test_a_fit_does_not_mix_different_rows(tmp_path):
    reason, message = ending(run(tmp_path, "least_squares", shrinks="2@3"))
    assert reason == "StrategyFailed"
    assert message.startswith(
        "worker-2 answered derivatives() with 23 samples, but earlier with 24"
    )


def test_a_lost_site_is_named(tmp_path):
    limits = {
        "quorum.roundTimeoutSeconds": 20,
        "quorum.lossGracePeriodSeconds": 20,
        "quorum.percent": 75,
    }
    reason, message = ending(
        run(tmp_path, "least_squares", SITES | limits, Faults(slow={(1, 3): 500.0}))
    )
    assert reason == "QuorumLost"
    assert "derivatives() needs site-1" in message


def test_only_the_methods_of_the_job_are_called(tmp_path):
    assert (
        "not in spec.strategy.methods"
        in ending(run(tmp_path / "a", "least_squares", {"strategy.methods": ["moments"]}))[1]
    )
    assert (
        "strategy.methods names secret"
        in ending(
            run(tmp_path / "b", "least_squares", {"strategy.methods": ["moments", "secret"]})
        )[1]
    )


def line_of(text):
    lines, first = inspect.getsourcelines(study.Mistaken)
    return first + next(number for number, line in enumerate(lines) if text in line)


MISTAKES = {
    "exception": f"ZeroDivisionError at study.py:{line_of('1 / 0')} in update: division by zero",
    "state": (
        f"study.py:{line_of('def update')} in update: state['state']['solver'] is a set, which "
        "cannot be stored"
    ),
    "nan": f"study.py:{line_of('def update')} in update: weights['beta'] is not finite",
    "none": f"study.py:{line_of('def update')} in update: update() returned None",
    "error": "the columns are collinear",
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "options"),
    [*((name, {}) for name in MISTAKES), ("exception", SECURE), ("exception", SIMULATED)],
)
def test_a_mistake_is_located_and_the_run_resumes_after_the_fix(
    mistake, options, plain, tmp_path, monkeypatch
):
    monkeypatch.setenv("MISTAKE", mistake)
    reason, message = ending(run(tmp_path, "mistaken", options))
    assert reason == "StrategyFailed"
    assert message.startswith(MISTAKES[mistake])
    monkeypatch.delenv("MISTAKE")
    record = run(tmp_path, "mistaken", options)
    assert (ending(record), as_bytes(record.model)) == (ending(plain), as_bytes(plain.model))
    assert {number for _, number in record.trainings} <= {3}
