"""A coordinator that tries to make an unmodified worker reveal its update."""

from __future__ import annotations

import hashlib
import json

import pytest

from fedcore.protocol.cohort import KeyOffer, SumContext
from fedcore.protocol.messages import Welcome
from fedcore.protocol.wire import to_struct
from fedcore.worker.contract import keep_contract
from support.masked_sums import Members, make_cohort, secure_welcome


@pytest.fixture
def secure(server):
    server.transport = secure_welcome()
    return server


def reports(server, count):
    server.wait_for(lambda: len(server.params_of("fedcore.submit")) >= count)
    return [report for _, _, report in server.params_of("fedcore.submit")]


@pytest.mark.parametrize("kind", ["train", "init"])
def test_a_trained_update_is_not_sent_as_the_initial_weights(secure, start, kind):
    secure.add_tasks(secure.train(1), {"kind": kind, "round": 1})
    secure.stop_worker()
    assert start(secure.url, secure_aggregation=True).end().exit_code == 2
    assert not secure.params_of("PUT")


def test_an_init_order_cannot_make_the_worker_train(secure, start):
    secure.add_tasks(secure.train(1, kind="init"))
    secure.stop_worker()
    assert start(secure.url).end().exit_code == 2
    assert not secure.params_of("fedcore.submit")


@pytest.mark.parametrize(
    "change",
    [
        {"encoding": {"compressed_terms": 4, "exact_bytes": 0}},
        {"masking": secure_welcome(min_epochs=0.0)["masking"]},
        {"clip_norm": 1e-9},
        {"parameters": {"rate": "0"}},
        {"seed": 1},
        {"replicas": 4},
    ],
    ids=lambda change: next(iter(change)),
)
def test_a_later_welcome_cannot_change_the_job(secure, start, change):
    register = secure.register
    secure.register = lambda hello: register(hello) | (change if hello["samples"] else {})
    secure.add_tasks(secure.train(1))
    secure.stop_worker()
    ended = start(secure.url).end()
    assert ended.exit_code == 2
    assert next(iter(change)) in ended.message
    assert not secure.params_of("fedcore.submit")


@pytest.mark.integration
def test_two_updates_never_get_the_same_masks(secure, start):
    """The session ends while the worker retrains, so it offers no new keys.

    The coordinator then repeats the order to upload.
    """
    worker, order = start(secure.url, "Drifting"), secure.train(1)
    secure.add_tasks(order)
    offer = KeyOffer.model_validate(reports(secure, 1)[0]["sum"]["offer"])
    context = SumContext(
        run="run",
        round=1,
        base=hashlib.sha256(secure.weights).hexdigest(),
        terms=Welcome.model_validate(secure.welcome).signed_terms,
    )
    others = Members(3)
    cohort = make_cohort(
        context,
        [offer, *(others.all[index].offer(context, bytes([index]) * 32, [4]) for index in (1, 2))],
        others.trust,
    )
    encrypted_shares = {str(index): others.all[index].share(cohort)[0][0] for index in (1, 2)}

    def step(name):
        return {
            **order,
            "kind": "sum",
            "sum": {
                "step": name,
                "cohort": to_struct(cohort),
                "encrypted_shares": encrypted_shares,
            },
        }

    secure.uploads.append((422, {"result": "rejected"}, {}))
    secure.add_tasks(step("share"), step("upload"), order)
    secure.wait_for(
        lambda: secure.params_of("fedcore.heartbeat") and len(secure.params_of("GET")) == 2
    )
    secure.forget_sessions()
    secure.wait_for(lambda: len(secure.params_of("fedcore.register")) == 3)
    secure.wait_for(
        lambda: secure.calls[-1][0] == "fedcore.heartbeat" and secure.calls[-1][1][0] == "s3"
    )
    import toy_task

    toy_task.GO_ON.set()
    secure.add_tasks(step("upload"))
    secure.stop_worker()
    worker.end()
    assert toy_task.TRAINED == [1, 1]
    assert len({body for _, _, body, _ in secure.params_of("PUT")}) == 1


def test_simulated_clients_do_not_bypass_secure_aggregation(secure, start):
    secure.transport["client_sums"] = {"clients": "0"}
    secure.add_tasks(secure.train(1, clients="0"))
    secure.stop_worker()
    assert start(secure.url, secure_aggregation=True).end().exit_code == 2
    assert {method for method, _ in secure.calls} == {"fedcore.register", "fedcore.leave"}


def test_a_rejection_reveals_no_value(secure, start):
    secure.transport["encoding"] |= {"max_norm": 5.0}
    secure.add_tasks(secure.train(1))
    secure.stop_worker()
    start(secure.url, "Distinctive").end()
    (report,) = reports(secure, 1)
    assert report["rejection"] == "norm"
    assert "437" not in json.dumps(report | {"seconds": 0, "base": ""})


@pytest.mark.parametrize(
    "work",
    [
        {"epochs": 0.0},
        {"epochs": 0.4},
        {"epochs": 0.7},
        {"epochs": 1.5},
        {"epochs": 1.0, "min_fraction": 0.4},
    ],
)
def test_a_member_trains_only_as_long_as_all_have_signed(secure, start, work):
    secure.add_tasks(secure.train(1, work={"deadline_seconds": 60.0, **work}))
    secure.stop_worker()
    assert "other_work" in start(secure.url).end().message
    assert not secure.params_of("fedcore.submit")


@pytest.mark.parametrize(
    ("change", "demands", "exit_code"),
    [
        ({}, True, 0),
        ({"parameters": {"rate": "0"}}, False, 2),
        ({"run_id": "another"}, True, 0),
        ({"run_id": "another", "parameters": {"rate": "0"}}, True, 2),
        ({"run_id": "another", "parameters": {"rate": "0"}}, False, 0),
    ],
)
def test_the_first_welcome_binds_a_restarted_worker(
    secure, start, tmp_path, change, demands, exit_code
):
    first = Welcome.model_validate(secure.register({}))
    (tmp_path / "worker-0").mkdir()
    keep_contract(tmp_path / "worker-0", first, has_demands=demands)
    secure.transport |= change
    secure.stop_worker()
    ended = start(secure.url, state_dir=tmp_path, secure_aggregation=demands).end()
    assert ended.exit_code == exit_code
    assert (
        not exit_code
        or "changed the job after this worker had joined it: parameters" in ended.message
    )


@pytest.mark.parametrize(
    ("demands", "told"), [(False, "training failed: "), (True, "it failed; see its own log")]
)
def test_a_worker_with_demands_tells_only_a_fixed_sentence_about_its_failure(
    secure, start, demands, told
):
    secure.add_tasks(secure.train(1))
    assert (
        "training failed: "
        in start(secure.url, "Crashing", secure_aggregation=demands).end().message
    )
    ((_, reason),) = secure.params_of("fedcore.leave")
    assert reason.startswith(f"crashed: {told}")
    assert (".py" in reason) is not demands
