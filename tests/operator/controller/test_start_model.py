"""The operator chooses the model that a job starts from once, and gets it to the coordinator."""

import json
from dataclasses import replace

import pytest

from fedcore.spec.status import StartedFrom, SummaryStatus
from fedcore_operator.api.conditions import ConditionType, condition
from fedcore_operator.api.names import JOB_INPUT_ANNOTATION, START_MODEL_PORT
from fedcore_operator.api.start_model import with_start_model
from fedcore_operator.controller.actions import Apply, CreatePod, Delete
from fedcore_operator.controller.observation import CreateFailure, DryRunResult, ReaderPod
from fedcore_operator.controller.reconcile import reconcile
from support.operator_objects import (
    NOW,
    SETTINGS,
    UID,
    ago,
    make_job,
    make_pod,
    make_settings,
    make_status,
    observe,
)

FINAL, BEST = "f" * 64, "b" * 64
STORED = make_settings(stored={"bucket": "s3://models/runs"})
ACCEPTS = DryRunResult("Valid")
WAITING = make_pod(ready=False, certificates="its certificate")


def earlier(name, ended_ago=10, *, best=BEST, namespace="ns", **fields):
    """Return a job that has succeeded, by default on a volume."""
    reader = {"labels": {}, "pod": {"nodeSelector": {"zone": "a"}}, "container": {"image": "old"}}
    defaults = {
        "completionTime": ago(ended_ago),
        "result": {"reason": "Completed", "sha256": FINAL, "bestSha256": best},
        "checkpointClaim": f"{name}-claim",
        "reader": json.dumps(reader),
    }
    status = make_status(("Complete", "True", "Completed"), **(defaults | fields))
    return make_job(status=status, name=name, uid=f"12345678-{name}", namespace=namespace)


def failed(name):
    status = make_status(("Failed", "True", "TaskFailed"), phase="Failed", completionTime=ago(1))
    return make_job(status=status, name=name, uid=name)


def decide(source, others=(), *, status=None, observed=None, settings=SETTINGS, **changes):
    job = make_job({"task.initialWeights": source, **changes}, status)
    job = with_start_model(job, [job, *others])
    return reconcile(job, observed or observe(dry_run=ACCEPTS), settings, NOW)


def refusal(*arguments, **settings):
    decision = decide(*arguments, **settings)
    assert decision.status.start_time is None
    assert decision.actions == ()
    return condition(decision.status, ConditionType.ACCEPTED).message


def applied(decision, kind):
    manifests = [action.manifest for action in decision.actions if isinstance(action, Apply)]
    return {one["metadata"]["name"]: one for one in manifests if one["kind"] == kind}


def coordinator_of(decision):
    pods = (action for action in decision.actions if isinstance(action, CreatePod))
    return next(pod.manifest for pod in pods if pod.index is None)


def location(decision):
    text = coordinator_of(decision)["metadata"]["annotations"][JOB_INPUT_ANNOTATION]
    return json.loads(text)["start_model"]


def test_a_pattern_means_the_job_that_has_succeeded_last():
    others = [
        earlier("weekly-z", 300),
        earlier("weekly-a", 200),
        failed("weekly-b"),
        earlier("daily-c", 100),
        earlier("weekly-d", 100, namespace="theirs"),
        replace(earlier("weekly-e", 100), deleting=True),
    ]
    started_from = decide("job:weekly-*", others).status.started_from
    assert (started_from.job, started_from.uid) == ("weekly-a", "12345678-weekly-a")
    assert started_from.sha256 == FINAL

    best = decide("job:weekly-z/best", others).status.started_from
    assert (best.sha256, best.volume.path) == (BEST, "weekly-z-12345678/best.safetensors")


@pytest.mark.parametrize(
    ("source", "others", "cause"),
    [
        ("job:mnist", [], "no other job in the namespace ns is named mnist"),
        ("job:a", [earlier("a", namespace="theirs"), earlier("ab")], "no other job"),
        ("job:a", [failed("a")], "job a has not succeeded (its phase is Failed)"),
        ("job:a*", [failed("a")], "no job named a* has succeeded"),
        ("job:a*/best", [earlier("a1", 20), earlier("a2", best=None)], "a2 has no best model"),
        ("job:a", [earlier("a", checkpointClaim="")], "has not kept its model"),
    ],
)
def test_a_job_without_its_model_is_refused(source, others, cause):
    assert cause in refusal(source, others)


def test_a_refused_job_starts_once_the_earlier_one_has_succeeded():
    refused = decide("job:a", [failed("a")]).status
    assert refused.reason == "NoStartModel"
    assert decide("job:a", [earlier("a")], status=refused).status.started_from.job == "a"


def test_a_digest_in_the_spec_is_checked_and_sites_need_one():
    assert f"has the SHA-256 {FINAL}" in refusal(
        "job:a", [earlier("a")], **{"task.initialWeightsSha256": BEST}
    )
    sites = {
        "workers.sites": [{"name": "clinic", "indexes": "0"}],
        "security.secureAggregation.mode": "off",
    }
    assert f"set it to {FINAL}" in refusal("job:a", [earlier("a")], **sites)
    assert "a job with sites needs it" in refusal("s3://own/model", **sites)
    pinned = decide("job:a", [earlier("a")], **sites, **{"task.initialWeightsSha256": FINAL})
    assert pinned.status.start_time is not None


def test_a_job_that_has_started_takes_no_other_model():
    first = decide("job:a*", [earlier("a1")])
    for others in ([], [earlier("a1"), earlier("a2", 1)]):
        later = decide("job:a*", others, status=first.status)
        assert later.status.started_from == first.status.started_from
        assert location(later) == location(first)


@pytest.mark.parametrize(
    ("profile", "url", "is_allowed"),
    [
        ("stored", "s3://models/runs/ns/a", True),
        ("stored", "s3://models/runs/ns-2/a", False),
        ("stored", "s3://models/runs/theirs/a", False),
        ("stored", "s3://elsewhere/a", False),
        ("default", "s3://models/runs/ns/a", False),
        ("default", "s3://elsewhere/a", True),
    ],
)
def test_a_job_reads_only_its_own_part_of_a_bucket(profile, url, is_allowed):
    model = f"{url}/model.safetensors"
    others = [earlier("a", checkpointClaim="", checkpointUrl=url)]
    for source in (model, "job:a"):
        if is_allowed:
            decision = decide(source, others, settings=STORED, profile=profile)
            assert location(decision)["url"] == model
            assert applied(decision, "NetworkPolicy")["mnist-coordinator"]["spec"]["egress"]
        else:
            message = refusal(source, others, settings=STORED, profile=profile)
            assert f"{model} is forbidden" in message


def waiting(*pods, status=None, **observed):
    """Decide about a job that has started from a model on a volume."""
    status = status or decide("job:a", [earlier("a")]).status
    return decide("job:a", status=status, observed=observe(*pods, **observed))


def reader(attempt=1, **fields):
    defaults = {"created_at": ago(5), "deleting": False, "has_failed": False, "obstacle": ""}
    return ReaderPod(f"mnist-reader-{attempt}", "reader", **(defaults | fields))


def test_only_a_pod_without_credentials_mounts_the_earlier_claim():
    identity = {"serviceAccountName": "bucket", "env": [{"name": "AWS_KEY", "value": "marker"}]}
    settings = make_settings({"coordinator": identity})
    first = decide("job:a", [earlier("a")], settings=settings)
    assert "a-claim" not in json.dumps(coordinator_of(first))
    assert location(first)["port"] == START_MODEL_PORT
    assert applied(first, "Pod") == {}, "it needs the coordinator's address"
    policy = applied(first, "NetworkPolicy")["mnist-reader"]["spec"]
    assert [rule["ports"][0]["port"] for rule in policy["egress"]] == [START_MODEL_PORT]

    second = decide("job:a", status=first.status, observed=observe(WAITING), settings=settings)
    pod = applied(second, "Pod")["mnist-reader-1"]
    spec = pod["spec"]
    (container,) = spec["containers"]
    assert spec["volumes"][0]["persistentVolumeClaim"] == {"claimName": "a-claim", "readOnly": True}
    assert (spec["nodeSelector"], container["image"]) == ({"zone": "a"}, "coordinator:1")
    assert "--certificate=its certificate" in container["args"]
    assert pod["metadata"]["ownerReferences"][0]["uid"] == UID
    assert "serviceAccountName" not in spec
    assert "marker" not in json.dumps(pod)


@pytest.mark.parametrize(
    ("coordinator", "existing", "is_deleted"),
    [
        (WAITING, reader(), False),
        (WAITING, reader(has_failed=True), False),
        (WAITING, reader(has_failed=True, created_at=ago(60)), True),
        (make_pod(), reader(), True),
        (make_pod(exit=2), reader(), True),
        (make_pod(exit=1), reader(), True),
    ],
)
def test_a_reader_exists_only_while_its_coordinator_waits(coordinator, existing, is_deleted):
    decision = waiting(coordinator, readers=(existing,))
    assert (Delete("Pod", existing.name, existing.uid) in decision.actions) == is_deleted
    assert applied(decision, "Pod") == {}


def test_the_status_says_what_holds_up_the_reader():
    stuck = waiting(WAITING, readers=(reader(obstacle="claim not found"),)).status
    assert stuck.reason == "NoStartModel"
    assert "the model of job a, waits: claim not found" in stuck.message
    quota = CreateFailure(None, None, "Pod mnist-reader-1: exceeded quota", NOW)
    refused = waiting(WAITING, create_failures=(quota,))
    assert "exceeded quota" in refused.status.message
    assert applied(refused, "Pod") == {}


def with_copy(status, sha256):
    return status.model_copy(update={"summary": SummaryStatus(start_sha256=sha256)})


def test_the_volume_is_needed_until_the_job_has_stored_its_copy():
    status = with_copy(decide("job:a", [earlier("a")]).status, FINAL)
    stored = waiting(WAITING, status=status)
    assert stored.status.started_from == StartedFrom(job="a", uid="12345678-a", sha256=FINAL)
    assert applied(stored, "Pod") == {}

    ephemeral = {"coordinator.checkpoint.ephemeral": True}
    status = with_copy(decide("job:a", [earlier("a")], **ephemeral).status, FINAL)
    lost = decide("job:a", status=status, observed=observe(WAITING), **ephemeral)
    assert list(applied(lost, "Pod")) == ["mnist-reader-1"]


def test_the_digest_of_a_url_is_that_which_the_first_coordinator_has_read():
    first = decide("s3://own/model").status
    assert first.started_from.sha256 == ""
    reported = decide("s3://own/model", status=with_copy(first, FINAL)).status
    assert location(decide("s3://own/model", status=reported))["sha256"] == FINAL


def test_the_status_names_no_job_if_a_restored_run_has_started_from_another_model():
    status = with_copy(decide("job:a", [earlier("a")]).status, BEST)
    assert waiting(status=status).status.started_from == StartedFrom(sha256=BEST)


@pytest.mark.parametrize(
    ("summary", "best"),
    [
        pytest.param({"rounds": 0}, "a-1", id="only evaluated"),
        pytest.param(
            {"rounds": 3, "degradation": {"metric": "loss", "first": "1"}}, "a-2", id="far worse"
        ),
    ],
)
def test_a_pattern_picks_only_a_job_that_has_trained_a_sound_model(summary, best):
    trained = earlier("a-1", 20, summary={"rounds": 3})
    newer = earlier("a-2", 10, summary=summary)
    sources = ("job:a-*", "job:a-*/best", "job:a-2")
    picked = [decide(source, [trained, newer]).status.started_from.job for source in sources]
    assert picked == ["a-1", best, "a-2"]
    assert "has not trained" in refusal("job:a-*", [newer])
