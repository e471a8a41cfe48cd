"""Jobs whose coordinator is older than the operator, and a rollback of the operator.

The newer release has a field and a choice more. The real parser of the job input lacks them, and so
stands for the older coordinator.
"""

import json
from datetime import timedelta
from typing import Literal

import pytest
from pydantic import Field

from fedcore.coordinator.job_file import read_job_input
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.spec import DataEntry, Quorum, Spec, Workers
from fedcore.spec.releases import ADDED_IN
from fedcore_operator.api.conditions import condition, is_true
from support.cluster_model import Operator
from support.fedjob_objects import why
from support.operator_objects import SETTINGS, make_settings
from tests.operator.controller.test_continuation import change, job_input, settle, started
from tests.operator.controller.test_edits import DATA, stop, wait_for_restarts

OLD, NEW = "0.9.3+h0123456789", "0.10.0+habcdef0123"
SPARE = {"spareWorkers": 1}
TOO_OLD = f"spec.quorum.spareWorkers needs FedCore 0.10.0, but the job's coordinator has {OLD}; "


class NewerQuorum(Quorum):
    spare_workers: int = 0


class NewerDataEntry(DataEntry):
    prefetch: bool = False


class NewerWorkers(Workers):
    data: tuple[NewerDataEntry, ...] = Field((), strict=False)


class NewerSpec(Spec):
    quorum: NewerQuorum = NewerQuorum()
    workers: NewerWorkers
    clean_pod_policy: Literal["Running", "All", "None", "Failed"] = "Running"


class Release:
    """Upgrades the operator, its images and the CRD of a cluster, and rolls them back."""

    def __init__(self, monkeypatch):
        self._monkeypatch = monkeypatch

    def upgrade(self, cluster):
        self._monkeypatch.setattr("fedcore_operator.api.job.Spec", NewerSpec)
        self._monkeypatch.setitem(ADDED_IN, "spec.quorum.spareWorkers", "0.10.0")
        self._monkeypatch.setitem(ADDED_IN, "spec.cleanPodPolicy=Failed", "0.10.0")
        self._monkeypatch.setitem(ADDED_IN, "spec.workers.data.*.prefetch", "0.10.0")
        cluster.settings = make_settings({"coordinator": {"image": "coordinator:2"}})
        # The API server fills in the new defaults, without a new generation.
        spec = cluster.job["spec"]
        spec.setdefault("quorum", {})["spareWorkers"] = 0
        for entry in spec["workers"].get("data", ()):
            entry["prefetch"] = False
        settle(cluster)

    def roll_back(self, cluster):
        self._monkeypatch.undo()
        cluster.settings = SETTINGS
        # The API server drops the fields that the older CRD lacks.
        spec = cluster.job["spec"]
        del spec["quorum"]["spareWorkers"]
        for entry in spec["workers"].get("data", ()):
            del entry["prefetch"]
        settle(cluster)


@pytest.fixture
def release(monkeypatch):
    return Release(monkeypatch)


@pytest.fixture
def read_as_old(tmp_path):
    """Return the spec that an old coordinator reads from the job input of the latest pod."""

    def read(cluster):
        path = tmp_path / "job.json"
        path.write_text(json.dumps(job_input(cluster)))
        return read_job_input(path).job.spec

    return read


def report_version(cluster, version, workers=None):
    cluster.now += timedelta(seconds=10)
    summary = {"coordinatorVersion": version, "workerVersions": workers or [version]}
    operator = Operator(cluster)
    operator.receive(cluster.progress(round=1, registered=2, summary=summary))
    operator.settle()
    settle(cluster)


def running(version=OLD, **spec):
    cluster = started(**spec)
    report_version(cluster, version)
    return cluster


def end(cluster, version=OLD):
    result = {"schema": 1, "final": True, "reason": "Completed", "rounds": 5}
    result["summary"] = {"coordinatorVersion": version}
    cluster.exit_pod(cluster.pods_of("coordinator")[-1], 0, json.dumps(result))
    settle(cluster)


def replace_coordinator(cluster):
    cluster.remove_pod(cluster.pods_of("coordinator")[-1])
    wait_for_restarts(cluster)


def refusal(cluster):
    accepted = condition(cluster.status, "Accepted")
    assert (accepted.status, accepted.reason) == ("False", "ChangeRefused")
    return accepted.message


def test_an_upgrade_changes_nothing_that_the_older_release_reads(release, read_as_old):
    cluster = running(workers={"replicas": 2, "data": [dict(DATA)]})
    before = (job_input(cluster), cluster.status.accepted_spec)
    release.upgrade(cluster)
    replace_coordinator(cluster)
    assert is_true(cluster.status, "Accepted")
    assert cluster.pods["mnist-coordinator-2"]["spec"]["containers"][0]["image"] == "coordinator:1"
    assert read_as_old(cluster).rounds == 5
    assert (job_input(cluster), cluster.status.accepted_spec) == before


def test_a_job_goes_on_while_the_old_operator_meets_the_new_crd(read_as_old):
    cluster = running()
    cluster.job["spec"]["quorum"] = {"spareWorkers": 0}
    replace_coordinator(cluster)
    assert condition(cluster.status, "Accepted").reason == "InvalidJob"
    assert cluster.status.coordinator.attempt == 2
    assert read_as_old(cluster).rounds == 5


@pytest.mark.parametrize(
    ("edit", "name"),
    [
        pytest.param({"quorum": SPARE}, "spec.quorum.spareWorkers", id="a field"),
        pytest.param({"cleanPodPolicy": "Failed"}, "spec.cleanPodPolicy=Failed", id="a choice"),
    ],
)
def test_an_edit_that_the_coordinator_is_too_old_for_is_refused(release, read_as_old, edit, name):
    cluster = running()
    release.upgrade(cluster)
    change(cluster, rounds=9, **edit)
    assert refusal(cluster).startswith(
        f"{name} needs FedCore 0.10.0, but the job's coordinator has {OLD}; "
    )
    replace_coordinator(cluster)
    assert read_as_old(cluster).rounds == 5

    change(cluster, quorum={"spareWorkers": 0}, cleanPodPolicy="All")
    assert read_as_old(cluster).rounds == 9


def test_a_new_field_that_only_the_operator_reads_needs_no_new_coordinator(release):
    cluster = running()
    release.upgrade(cluster)
    status = change(cluster, workers={"replicas": 2, "data": [{**DATA, "prefetch": True}]})
    assert is_true(status, "Accepted")


@pytest.mark.parametrize(("version", "is_accepted"), [(OLD, False), (NEW, True)])
def test_an_edit_waits_for_the_version_of_the_coordinator(release, version, is_accepted):
    cluster = started()
    release.upgrade(cluster)
    change(cluster, quorum=SPARE)
    assert refusal(cluster).endswith("the job's coordinator has yet to report its version")
    report_version(cluster, version)
    assert is_true(cluster.status, "Accepted") is is_accepted
    assert ("quorum" in job_input(cluster)["spec"]) is is_accepted


def test_a_stopped_job_gets_the_new_coordinator_and_with_it_the_field(release):
    cluster = running()
    release.upgrade(cluster)
    change(cluster, quorum=SPARE)
    stop(cluster)
    status = change(cluster, suspend=False)
    assert is_true(status, "Accepted")
    assert (status.images.coordinator, status.summary.coordinator_version) == (
        "coordinator:2",
        None,
    )
    assert job_input(cluster)["spec"]["quorum"] == SPARE


def test_a_continued_job_gets_them_too(release):
    cluster = running()
    end(cluster)
    release.upgrade(cluster)
    status = change(cluster, quorum=SPARE, rounds=9)
    assert is_true(status, "Accepted")
    assert status.images.coordinator == "coordinator:2"
    assert job_input(cluster)["spec"]["quorum"] == SPARE


def test_a_job_that_names_the_old_image_stays_suspended_until_it_names_another(release):
    cluster = running(coordinator={"image": "mine:1"})
    release.upgrade(cluster)
    stop(cluster)
    status = change(cluster, quorum=SPARE, suspend=False)
    assert refusal(cluster).startswith(TOO_OLD)
    assert (status.phase, cluster.pods) == ("Suspended", {})
    change(cluster, coordinator={"image": "mine:2"})
    assert job_input(cluster)["spec"]["quorum"] == SPARE


@pytest.mark.parametrize("rounds", [5, 9], ids=["edited", "continued"])
def test_a_job_that_names_the_old_image_refuses_the_field_after_its_end(release, rounds):
    cluster = running(coordinator={"image": "mine:1"})
    end(cluster)
    release.upgrade(cluster)
    status = change(cluster, quorum=SPARE, rounds=rounds)
    assert refusal(cluster).startswith(TOO_OLD)
    assert status.phase == "Succeeded"


def test_a_job_whose_coordinator_has_never_reported_can_be_resumed_with_the_field(release):
    cluster = started(coordinator={"image": "mine:1"})
    release.upgrade(cluster)
    stop(cluster)
    assert is_true(change(cluster, quorum=SPARE, suspend=False), "Accepted")


def test_after_a_rollback_the_old_operator_can_fall_back_on_the_accepted_spec(release, read_as_old):
    cluster = running()
    release.upgrade(cluster)
    change(cluster, quorum={"spareWorkers": 0, "minWorkers": 9})
    release.roll_back(cluster)
    replace_coordinator(cluster)
    assert condition(cluster.status, "Accepted").reason == "InvalidJob"
    assert cluster.status.coordinator.attempt == 2
    assert read_as_old(cluster).quorum.min_workers == 1


def test_a_rollback_takes_the_new_field_from_a_job_that_uses_it(release):
    cluster = running(NEW)
    release.upgrade(cluster)
    change(cluster, quorum=dict(SPARE))
    release.roll_back(cluster)
    assert is_true(cluster.status, "Accepted")
    assert "quorum" not in job_input(cluster)["spec"]


@pytest.mark.parametrize(
    ("workers", "sentence"),
    [
        ([OLD], f"Its coordinator and its workers have FedCore {OLD}."),
        (
            [OLD, "ruby/3.3", "\x1b[2J"],
            f"Its coordinator has FedCore {OLD}, and its workers have stated {OLD} and ruby/3.3.",
        ),
    ],
)
def test_why_names_the_versions_while_the_job_runs(workers, sentence):
    cluster = started()
    report_version(cluster, OLD, workers)
    assert sentence in " ".join(why(take_snapshot(cluster.job), cluster.now).split())
