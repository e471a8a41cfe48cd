"""Run a random job, and compare its result with the reference model."""

import io
import pprint
import tempfile
from collections import Counter, defaultdict
from contextlib import redirect_stderr
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from fedcore.privacy.accounting import compute_epsilon
from fedcore.privacy.noise import rounded_gaussian
from tests.reference import model
from tests.reference.counts import check_counts
from tests.reference.harness import needs_missing_studies, noise_source, run_job, sampling_key
from tests.reference.jobs import draw, required_updates
from tests.reference.task import AwkwardTask, make_weights
from tests.support.caveats import workers_by_kind

_MEMORY = Path("/dev/shm")


def check_seed(seed):
    """Raise AssertionError if the job of this seed differs from the reference."""
    scenario = draw(seed)
    if not needs_missing_studies(scenario):
        check_quietly(scenario)


def check_quietly(scenario):
    """Like `check`, but attach the job and its log to an error instead of printing the log."""
    log = io.StringIO()
    try:
        with redirect_stderr(log):
            check(scenario)
    except Exception as error:
        error.add_note(
            f"\n{log.getvalue()}\n{pprint.pformat(scenario, width=140)}\n"
            f"replay: python -m tests.reference {scenario.seed}"
        )
        raise


def run(scenario):
    """Return the record of a job, and the content of its start file."""
    spec, start_file = scenario.spec, None
    with tempfile.TemporaryDirectory(dir=_MEMORY if _MEMORY.is_dir() else None) as folder:
        if "task.initialWeights" in spec:
            start_file = make_weights(spec["task.parameters"]["traits"].split(), seed=99)
            save_file(start_file, Path(folder, spec["task.initialWeights"]))
        return run_job(scenario, Path(folder)), start_file


def check(scenario):
    """Raise AssertionError if a job differs from the reference, and otherwise return its record."""
    job, (record, start_file) = model.Job(scenario.spec), run(scenario)
    check_earlier_ends(record.events)
    continued = max(
        (event["seq"] for event in record.events if event["event"] == "run_continued"), default=0
    )
    # A run that is continued after its last round keeps its final evaluation.
    if any(
        event["seq"] > continued and (event["event"] == "round_closed" or "final" in event)
        for event in record.events
    ):
        record.events = [
            event
            for event in record.events
            if event["seq"] > continued
            or not ("final" in event or event["event"] == "site_evaluated")
        ]
    end = record.events[-1]
    assert end["event"] == "run_finished", "the job does not end"
    retrained = (
        scenario.faults
        or "diverges" in job.parameters["traits"]
        or "outlier" in job.parameters["traits"]
    )
    # Each training spends budget, also one that does not count. With client-level privacy, each
    # draw of noise does.
    # `check_metrics` checks these
    evaluations = [event for event in record.events if event["event"] == "evaluated"]
    best, reason, rounds = model.select_model(job, evaluations)
    # It may fail before its last round only if nobody evaluates.
    if reason == "TaskFailed" == end["reason"]:
        assert "needs the metric" in end["message"], end
        clients = (model.Client(job, index, AwkwardTask) for index in range(job.clients))
        assert "no worker evaluates" not in end["message"] or not (
            job.evaluators or any(one.evaluates for one in clients)
        ), end
        return record
    ending = "Diverged" if model.has_diverged(evaluations) else reason
    if (
        (job.private and retrained)
        or len(record.ledger) > len({one.round for one in record.ledger})
    ) and end["reason"] != ending:
        assert "privacy budget" in end["message"], end
        if end["phase"] == "Failed":
            return record
    else:
        assert end["reason"] == ending, end
    closed = {
        event["round"]: event
        for event in record.events
        if event["event"] == "round_closed" and event["outcome"] != "aborted"
    }
    assert list(closed) == list(range(1, (rounds if end["reason"] == ending else len(closed)) + 1))
    timing = read_timing(job, record, closed)
    if end["reason"] == ending and reason in {"TargetReached", "NoImprovement"}:
        last = [
            event
            for event in record.events
            if event["event"] == "update" and event["round"] == len(closed) + 1
        ]
        timing.stopping = {
            _index_of(event["worker"]) for event in last if event["result"] == "accepted"
        }
    secrets = read_secrets(scenario, job, record, closed) if job.client_private else {}
    expected = model.run(job, AwkwardTask, timing, start_file, secrets)

    check_participation(scenario, job, record, timing, expected)
    assert_same_tensors(record.model, expected.models[-1], "the final model")
    assert "state_lost" not in workers_by_kind(record.summary)
    assert "events_damaged" not in record.summary
    # Masks may withhold a worker's metrics, but only one that the job has refused may be missed.
    refused = set(range(job.clients)) - expected.clients.keys()
    for name, why in record.summary.get("workers_not_evaluating", {}).items():
        is_withheld = why == "too few workers for a masked sum"
        assert is_withheld or _index_of(name) in refused, f"the evaluation lacks {name}: {why}"
    assert record.summary.get("best", {}).get("round") == best
    assert_same_tensors(
        record.best or {}, {} if best is None else expected.models[best], "the best model"
    )
    # With client-level privacy, each upload counts as one sample.
    for number, event in closed.items():
        assert event["samples"] == (
            event["accepted"] if job.client_private else expected.rounds[number].samples
        )
    check_metrics(scenario, job, record, closed, expected)
    check_counts(scenario, job, record, timing, expected)
    if not job.simulated:  # there the summary lists processes
        absent = set(range(job.clients)).difference(*(expected.rounds[n].counted for n in closed))
        names = [f"{'site' if index < job.sites else 'worker'}-{index}" for index in sorted(absent)]
        assert record.summary["workers_left_out"] == names, "workers_left_out in the summary"
    unknown = (
        find_unknown_clients(job, record, expected) if scenario.faults.killed_workers else set()
    )
    clients = {index: client for index, client in expected.clients.items() if index not in unknown}
    for index in range(job.clients, job.clients + job.evaluators):
        assert_same_tensors(
            record.finished.pop(index)[0], expected.models[-1], "the final model of an evaluator"
        )
    check_clients(record, clients, expected.models[-1])
    if job.baselines:
        check_baselines(job, record, expected, unknown)
    return record


def check_earlier_ends(events):
    """Check the end that a run had before it was continued."""
    evaluations = []
    for event in events:
        if event["event"] == "evaluated":
            evaluations.append(event)
        if event["event"] == "run_continued" and event["reason"] in {"Completed", "Diverged"}:
            assert (event["reason"] == "Diverged") == model.has_diverged(evaluations), event


def find_unknown_clients(job, record, expected):
    """Return the clients that the last coordinator knows neither from a round nor from a
    registration.

    It cannot wait for them.
    """
    if job.simulated:
        return set()
    last = [event for event in record.events if event["resume"] == record.events[-1]["resume"]]
    known = {_index_of(event["worker"]) for event in last if event["event"] == "worker_registered"}
    return set(range(job.clients)).difference(
        known, *(one.counted for one in expected.rounds.values())
    )


def read_secrets(scenario, job, record, closed):
    """Return what the coordinator has drawn for each round.

    Check its ledger, and that no event tells anything about a client.
    """

    def draw(charges, deviation, values):
        return rounded_gaussian(deviation, values, noise_source(charges, values))

    planned = {(one.sampling_rate, one.noise_multiplier) for one in record.ledger}
    # The initial model may reach the target.
    [(rate, noise)] = planned if planned or closed else [(job.per_round / job.clients, None)]
    assert rate == job.per_round / job.clients
    assert compute_epsilon(record.ledger, 1e-5) <= scenario.spec["privacy.epsilon"]
    charges = {one.round: count for count, one in enumerate(record.ledger, 1)}
    for number, event in closed.items():
        assert event["epsilon"] == compute_epsilon(record.ledger[: charges[number]], 1e-5)
    for event in record.events:
        assert event["event"] == "evaluated" or not [
            key for key in event if key.startswith("clients")
        ], event
        assert (event.get("train_loss"), event.get("train_metrics")) == (None, None), event
        assert event["event"] not in {"update", "worker_registered"} or event["samples"] in {
            None,
            0,
            1,
        }, event
        is_test = event["event"] == "site_evaluated" and _index_of(event["site"]) >= job.workers
        own = (
            [name for name in event.get("metrics", ()) if not (is_test or name.startswith("test_"))]
            if event["event"] != "listening"
            else ()
        )
        assert job.reveals_metrics or not (own or event.get("eval_samples")), event
    sizes = {
        (event["round"], event["bytes"])
        for event in record.events
        if event["event"] == "update" and event["result"] == "accepted"
    }
    assert len(sizes) == len(dict(sizes)), "the size of an upload depends on its content"
    return {
        n: model.Secrets(sampling_key(event["resume"]), noise, partial(draw, charges[n]))
        for n, event in closed.items()
    }


def _index_of(name):
    """Return the index in a name such as ``worker-2`` or ``site-0``."""
    return int(name.rpartition("-")[2])


def read_timing(job, record, closed):
    """Read from the events which updates arrived in time.

    An update is lost with the coordinator unless its round was closed.
    """
    trainings = record.trainings
    on_time = {number: set() for number in closed}
    answered = defaultdict(set)
    unknown, evaluated = set(), False
    # The epochs of an update that has counted are those in the log.
    epochs = {key: trained for key, (_, trained) in trainings.items()}
    for event in record.events:
        worker = _index_of(event.get("worker", "worker-0"))
        evaluated |= event["event"] == "evaluated" and "final" in event
        # Every killed worker returns within the patience. But a restarted coordinator can wait only
        # for those that it knows.
        if event["event"] == "coordinator_resumed" and not (evaluated or job.simulated):
            unknown = set(range(job.clients)).difference(*on_time.values())
        if event["event"] == "worker_registered" and not evaluated:
            unknown.discard(worker)
        number = event.get("round")
        is_accepted = event["event"] == "update" and event["result"] == "accepted"
        if is_accepted and number in closed and event["resume"] == closed[number]["resume"]:
            on_time[number] |= {
                client for (client, n), (by, _) in trainings.items() if (n, by) == (number, worker)
            }
            answered[number] |= set(
                range(
                    job.clients * worker // job.workers, job.clients * (worker + 1) // job.workers
                )
            )
            if not job.simulated:
                epochs[worker, number] = event["epochs"]
    return model.Timing(on_time, epochs, answered, unknown, record.cohorts)


def check_participation(scenario, job, record, timing, expected):
    """Check what the job defines of the timing that the reference was given."""
    spec = scenario.spec
    for (client, number), epochs in timing.epochs.items():
        # A training that is superseded stops at once, even below the floor.
        has_counted = client in timing.on_time.get(number, ())
        assert epochs <= job.epochs
        assert epochs >= job.min_epochs or not has_counted
    # A restart of the coordinator costs no healthy worker its place in a round.
    other_faults = replace(scenario.faults, slow={}, coordinator_crashes=set())
    is_only_slow = not other_faults and "diverges" not in job.parameters["traits"]
    is_resumed = any(event["event"] == "coordinator_resumed" for event in record.events)
    for number, one in expected.rounds.items():
        where = f"round {number}: {one}"
        if job.simulated:
            assert timing.on_time[number] <= one.sampled, where
            # No client has trained twice, so each has budget left.
            if spec["quorum.percent"] == 100 and not scenario.faults:
                assert timing.on_time[number] == one.sampled, where
        else:
            assert one.counted == timing.on_time[number], f"an invalid update counted in {where}"
            assert len(one.counted) >= required_updates(spec), where
            if not job.secure:  # there a whole group replaces a dropout
                # A worker is replaced if it is rejected, restarts, or has spent its privacy budget.
                rejected = one.rejected | (
                    find_rejected_twice(record, number) if scenario.faults.lost_replies else set()
                )
                may_have_trained = number > 1 or is_resumed
                dropouts = (
                    len(rejected)
                    + scenario.faults.killed_workers
                    + (job.private and may_have_trained) * job.clients
                )
                assert one.counted <= set(one.order[: job.per_round + dropouts]), (
                    f"a client counted without being sampled in {where}"
                )
        replaces = job.per_round < job.clients and not job.simulated
        waits_for_all = spec["quorum.percent"] == 100 and not (job.private or replaces)
        in_time = not (
            scenario.faults
            or job.simulated
            or "diverges" in job.parameters["traits"]
            or spec.get("quorum.graceSeconds") == 0
        )
        if waits_for_all or (in_time and not one.rejected and not job.private):
            before = expected.rounds.get(number - 1)
            # They may still be on their second attempt.
            busy = set() if waits_for_all or before is None else before.rejected
            assert one.counted >= one.sampled - one.rejected - busy, (
                f"a valid update did not count in {where}"
            )
        if is_only_slow and not (job.simulated or job.private or one.rejected):
            awaited = one.sampled if model.is_awaited(job) else set()
            assert one.counted >= awaited, f"a slow worker did not count in {where}"


def find_rejected_twice(record, number):
    """Return the workers with two rejections in a round.

    One invalid update is enough for that if a lost reply makes them resend it.
    """
    updates = (
        event for event in record.events if event["event"] == "update" and event["round"] == number
    )
    rejections = Counter(
        _index_of(event["worker"]) for event in updates if event["result"] == "rejected"
    )
    return {index for index, count in rejections.items() if count >= 2}


def check_metrics(scenario, job, record, closed, expected):
    metrics = {
        event["version"]: event["metrics"]
        for event in record.events
        if event["event"] == "evaluated"
    }
    # In a round, the sum of a metric cannot be unmasked if one of its holders drops out. The final
    # evaluation is repeated instead, unless the round at which training stopped has replaced it.
    if job.secure and scenario.faults:
        final, right = metrics.get(len(closed), {}), expected.metrics.get(len(closed), {})
        if record.summary["reason"] == "Completed":
            assert final == pytest.approx(right, rel=1e-9), f"final metrics: {final}, not {right}"
        return
    for number, event in closed.items():
        trained = event.get("train_metrics", {}) | (
            {} if event["train_loss"] is None else {"loss": event["train_loss"]}
        )
        assert trained == pytest.approx(expected.rounds[number].metrics, rel=1e-9), (
            f"training metrics of round {number}: {trained}"
        )
    assert metrics.keys() == expected.metrics.keys(), (
        f"evaluated: {metrics}, expected: {expected.metrics}"
    )
    for number, values in expected.metrics.items():
        assert metrics[number] == pytest.approx(values, rel=1e-9), (
            f"metrics of round {number}: {metrics[number]}, expected: {values}"
        )
    pooled = {
        event["version"]: set(event.get("pooled", ()))
        for event in record.events
        if event["event"] == "evaluated"
    }
    assert pooled == expected.pooled, f"pooled metrics: {pooled}, expected: {expected.pooled}"
    failed = {
        event["version"]: set(event.get("failed", ()))
        for event in record.events
        if event["event"] == "evaluated"
    }
    assert failed == expected.failed, f"failed metrics: {failed}, expected: {expected.failed}"


def check_baselines(job, record, expected, unknown):
    """Sites without a policy, and workers with secure aggregation, must reveal no comparison."""

    def index(name):
        return None if name is None else int(name.rpartition("-")[2])

    events = [event for event in record.events if event["event"] == "site_evaluated"]
    events = [
        event
        for event in events
        if not (event["site"] or "").startswith("worker-") or index(event["site"]) < job.workers
    ]
    found = {
        (event["model"], index(event.get("trained_on")), index(event["site"])): event["metrics"]
        for event in events
    }
    scores = model.baselines(job, AwkwardTask, expected)
    hidden = {*unknown, *range(job.clients if job.secure else job.sites)}
    shown = {key: values for key, values in scores.items() if key[2] not in hidden}
    assert not (job.secure and found), found
    assert {key for key in found if key[0] != "federated"} == {
        key for key in shown if key[0] != "federated"
    }, f"baselines: {found}"
    for key, values in shown.items():
        assert found[key] == pytest.approx(values, rel=1e-9), (
            f"baseline {key}: {found[key]}, expected: {values}"
        )


def check_clients(record, clients, final_model):
    assert record.finished.keys() == clients.keys(), "clients that finished"
    for index, (weights, state) in record.finished.items():
        assert list(weights) == list(final_model), f"order of the tensors of client {index}"
        assert_same_tensors(weights, final_model, f"the final model of client {index}")
        assert_same_tensors(state, clients[index].state, f"the state of client {index}")
        assert record.accepted[index] == clients[index].accepted, (
            f"calls of accepted() of client {index}"
        )
    assert all(len(values) == 1 for values in record.draws.values()), (
        f"other random numbers after a restart: {record.draws}"
    )
    # Unless their seeds are secret, all tasks are created with the same one.
    is_secret = any(client.job.parameters.get("secret") for client in clients.values())
    purposes = {key if is_secret or key[0] != "create" else "create" for key in record.draws}
    assert len(set().union(*record.draws.values())) == len(purposes), (
        f"the same random numbers twice, or different ones for a split: {record.draws}"
    )


def assert_same_tensors(actual, expected, what):
    """Demand the same values.

    Only float64 has a tolerance: the product's sums are exact, unlike most of the reference's.
    """
    assert actual.keys() == expected.keys(), what
    for name, tensor in expected.items():
        tolerance = 1e-11 if tensor.dtype == np.float64 else 0
        np.testing.assert_allclose(
            actual[name],
            tensor,
            rtol=tolerance,
            atol=tolerance,
            err_msg=f"{name} in {what}",
            strict=True,
        )
