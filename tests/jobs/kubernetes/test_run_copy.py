"""Which files of a job are copied to this machine, and from where."""

from __future__ import annotations

import json
import sys
from contextlib import closing
from dataclasses import dataclass, field

import pytest
from obstore.store import MemoryStore

from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.backend import KubernetesBackend
from fedcore.jobs.kubernetes.errors import ApiError
from fedcore.jobs.kubernetes.fetch import fetch, reader_manifest, run_dir_of
from fedcore.jobs.kubernetes.kubectl import Kubectl, Target
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.reporting.write_report import read_summary
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.working_copy import WorkingCopy
from fedcore.spec.retained_claim import describe_reader
from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import run_name
from fedcore_operator.resources.checkpoint_volume import mounted_claim
from fedcore_operator.resources.pods import dry_run_manifests
from support.checkpoints import write_checkpoint
from support.events import Log, begin
from support.fedjob_objects import UID, ago, ended, job, running, up
from support.messenger import Transcript
from support.operator_objects import make_job, make_settings

READER = {"reader": describe_reader(dry_run_manifests(make_job(), make_settings())[0])}
COMPLETE = ("Complete", "True", "Completed", "all 20 rounds are done")
FAILED = ("Failed", "True", "CoordinatorFailed", "the coordinator failed 4 times")
FAKE = """\
#!{python}
# kubectl of a cluster whose pods are this machine: exec runs the command here, all else is written down.
import os, sys
arguments = sys.argv[1:]
with open({log!r}, "a") as log:
    print(arguments[2], file=log)
if "exec" in arguments:
    if os.environ.get("REFUSE"):
        sys.exit('Error from server (Forbidden): pods "p" is forbidden: cannot create resource "pods/exec"')
    os.environ["FEDCORE_RUN_DIR"] = {run_dir!r}
    os.execv(sys.executable, [sys.executable, *arguments[arguments.index("--") + 2 :]])
"""  # noqa: E501


@dataclass
class Cluster:
    """Answers GET requests with objects, as `Http` does."""

    job: dict
    pods: list = field(default_factory=list)
    context: str = "test"
    claims: list = field(default_factory=list)

    def items(self, path, **_):
        labeled = [claim for claim in self.claims if "labels" in claim["metadata"]]
        lists = {"pods": self.pods, "persistentvolumeclaims": labeled}
        return lists.get(path.rpartition("/")[2], [])

    def get(self, path, **_):
        if path.endswith("/federatedjobs/mnist") and self.job:
            return self.job
        found = [
            one
            for one in (*self.pods, *self.claims)
            if path.endswith(f"/{one['metadata']['name']}") and "federatedjobs" not in path
        ]
        if not found:
            raise ApiError("not found", code=404)
        return found[0]


@pytest.fixture
def kubectl(tmp_path, monkeypatch):
    (tmp_path / "bin").mkdir()
    (tmp_path / "volume").mkdir()
    program = tmp_path / "bin/kubectl"
    program.write_text(
        FAKE.format(
            python=sys.executable, log=str(tmp_path / "log"), run_dir=str(tmp_path / "volume")
        )
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:/usr/bin:/bin")
    monkeypatch.chdir(tmp_path)
    return FakeKubectl(Target("ns"))


class FakeKubectl(Kubectl):
    """Runs the program on PATH, but reads from a `Cluster` instead of a proxy."""

    http = None
    _resolved = Target("ns", "test")


def find(cluster, kubectl, name="mnist", messenger=None):
    kubectl.http = cluster
    messenger = Transcript() if messenger is None else messenger
    backend = KubernetesBackend(Target("ns"), messenger, "kubectl fedjob")
    backend.kubectl = kubectl
    return backend.find(name)


@pytest.fixture
def first_round():
    log = begin(Log())
    log.update(1.75, 1, "worker-0", round_trip_s=0.75, train_s=0.5)
    log.update(2, 1, "worker-1", round_trip_s=1.0, train_s=0.875)
    return log.closed(2, 1)


def write_run(folder, events):
    (folder / "events.jsonl").write_bytes(b"".join(event.to_line() for event in events))
    (folder / "job.yaml").write_text("metadata: {name: mnist}\n")
    (folder / "model.safetensors").write_bytes(b"weights")
    (folder / "best.safetensors").write_bytes(b"best")
    (folder / "summary.json").write_text("{}")


def asked(tmp_path):
    log = tmp_path / "log"
    return log.read_text().split() if log.exists() else []


@pytest.mark.long
def test_a_running_coordinator_is_asked_and_no_pod_is_made(tmp_path, kubectl, first_round):
    write_run(tmp_path / "volume", first_round)
    handle = find(Cluster(running(checkpointClaim="mnist-checkpoint"), [up()]), kubectl)
    run_dir = handle.files()
    assert str(run_dir) == "runs/20261125-115820-mnist"
    assert json.loads((run_dir / "summary.json").read_text())["phase"] == "Interrupted", (
        "it may go on"
    )
    assert (run_dir / "rounds.csv").exists()
    assert (run_dir / "best.safetensors").read_bytes() == b"best"
    assert asked(tmp_path) == ["exec", "exec"]

    # Later on the same run replaces what was fetched before; another one does not.
    first_round.add(
        3, "round_opened", round=2, version=1, participants=2, required=2, deadline_s=600
    )
    write_run(tmp_path / "volume", first_round)
    (tmp_path / "volume/best.safetensors").unlink()
    assert handle.files() == run_dir
    assert (run_dir / "events.jsonl").read_text().count("round_opened") == 2
    assert (run_dir / "model.safetensors").read_bytes() == b"weights"
    assert not (run_dir / "best.safetensors").exists()
    first_round[0] = first_round[0].model_copy(update={"run_id": "another"})
    write_run(tmp_path / "volume", first_round)
    with pytest.raises(JobError, match="contains other files"):
        handle.files()
    assert [entry.name for entry in (tmp_path / "runs").iterdir()] == [run_dir.name], (
        "nothing half-fetched stays"
    )


@pytest.mark.long
def test_the_event_log_of_a_running_job_is_read_without_its_models(tmp_path, kubectl, first_round):
    write_run(tmp_path / "volume", first_round)
    handle = find(Cluster(running(checkpointClaim="mnist-checkpoint"), [up()]), kubectl)
    assert list(handle.event_log()) == list(first_round)
    assert asked(tmp_path) == ["exec"]
    assert not (tmp_path / "runs").exists()


@pytest.mark.long
def test_a_best_model_that_is_a_hard_link_to_the_final_one_is_copied(tmp_path, kubectl):
    names = ["model.safetensors", "best.safetensors"]
    (tmp_path / "volume" / names[0]).write_bytes(b"weights")
    (tmp_path / "volume" / names[1]).hardlink_to(tmp_path / "volume" / names[0])
    fetch(kubectl, "p", "c", names, tmp_path)
    assert [(tmp_path / name).read_bytes() for name in names] == [b"weights"] * 2


@pytest.mark.long
def test_result_files_are_copied_and_replace_earlier_copies(tmp_path, kubectl, first_round):
    write_run(tmp_path / "volume", first_round)
    results, cluster = (
        tmp_path / "volume/results",
        Cluster(running(checkpointClaim="mnist-checkpoint"), [up()]),
    )
    (results / "folder").mkdir(parents=True)
    (results / ".fit.csv.part").write_text("")
    for text in ("first", "second"):
        (results / "fit.csv").write_text(text)
        find(cluster, kubectl).files(tmp_path / "copy")
        assert {path.name: path.read_text() for path in (tmp_path / "copy/results").iterdir()} == {
            "fit.csv": text
        }


@pytest.mark.long
def test_after_the_end_a_pod_reads_the_claim_once_and_is_taken_away(tmp_path, kubectl, first_round):
    write_run(tmp_path / "volume", first_round)
    cluster = Cluster(
        running(FAILED, checkpointClaim="mnist-checkpoint", phase="Failed", **READER), [ended()]
    )
    handle = find(cluster, kubectl)
    summary = read_summary(handle.files())
    assert (summary.reason, summary.rounds_completed) == ("CoordinatorFailed", 1)
    assert summary.message == "the coordinator failed 4 times"
    handle.files()
    assert asked(tmp_path) == ["create", "wait", "exec", "exec", "delete"]

    cluster.job["metadata"]["generation"] += 1  # it was resumed, and has ended again
    handle.files()
    assert asked(tmp_path).count("create") == 2


@pytest.mark.long
def test_a_copy_replaces_neither_a_project_nor_the_original_run(tmp_path, kubectl, first_round):
    handle = find(Cluster(running(checkpointClaim="mnist-checkpoint"), [up()]), kubectl)
    folder = tmp_path / "mine"
    folder.mkdir()
    (folder / "job.yaml").write_text("mine")
    write_run(tmp_path / "volume", [])  # neither has the ID of a run
    with pytest.raises(JobError, match="contains other files"):
        handle.files(folder)
    assert {path.name: path.read_text() for path in folder.iterdir()} == {"job.yaml": "mine"}

    write_run(tmp_path / "volume", first_round)
    write_run(folder, first_round)
    (folder / "versions").mkdir()
    with pytest.raises(JobError, match="contains other files"):
        handle.files(folder)


@pytest.mark.long
def test_a_deleted_job_is_copied_only_to_the_chosen_directory(tmp_path, kubectl, first_round):
    write_run(tmp_path / "volume", first_round)
    metadata = dry_run_manifests(make_job(), make_settings({}))[-1]["metadata"]
    claim = {"metadata": {**metadata, "name": "claim", "creationTimestamp": ago(10)}}
    handle = find(Cluster({}, claims=[claim]), kubectl, "claim")
    handle.files(tmp_path / "here")
    assert handle.summary().rounds_completed == 1
    assert asked(tmp_path).count("create") == 1
    assert not (tmp_path / "runs").exists()


def kept_claim(name, age):
    metadata = dry_run_manifests(make_job(uid=f"uid-{name}"), make_settings({}))[-1]["metadata"]
    return {"metadata": {**metadata, "name": name, "creationTimestamp": ago(age)}}


def test_all_claims_of_deleted_jobs_with_one_name_are_named(kubectl):
    claims = [kept_claim("second", 20), kept_claim("third", 10), kept_claim("first", 30)]
    said = Transcript()
    find(Cluster({}, claims=claims), kubectl, messenger=said)
    chosen, second, first = said
    assert "its claim is third" in chosen
    assert "`kubectl fedjob report second -n ns`" in second
    assert "`kubectl fedjob report first -n ns`" in first


def test_a_job_does_not_hide_the_claim_of_an_earlier_one_with_its_name(kubectl):
    said = Transcript()
    cluster = Cluster(running(FAILED), [ended()], claims=[kept_claim("first", 30)])
    with pytest.raises(JobError):
        find(cluster, kubectl, messenger=said).files()
    (note,) = said
    assert "`kubectl fedjob report first -n ns`" in note


@pytest.mark.parametrize(
    ("claims", "cause"),
    [
        ([], "no longer exists"),
        ([{"metadata": {"name": "own", "deletionTimestamp": ago(1)}}], "is being deleted"),
        ([{"metadata": {"name": "own"}, "spec": {"volumeName": "other"}}], "has been replaced"),
    ],
)
def test_no_pod_waits_for_a_claim_that_is_lost(tmp_path, kubectl, claims, cause):
    stored = running(COMPLETE, checkpointClaim="own", checkpointVolume="disk", **READER)
    with pytest.raises(JobError, match=f"the claim own {cause}.* volume disk.*; restore"):
        find(Cluster(stored, claims=claims), kubectl).files()
    assert asked(tmp_path) == []


def test_a_deleted_job_is_found_by_its_name_or_that_of_its_claim(kubectl):
    cluster = Cluster({}, claims=[kept_claim("newer", 10), kept_claim("older", 20)])
    assert find(cluster, kubectl)._retained.claim == "newer"
    assert find(cluster, kubectl, "older")._retained.claim == "older"
    with pytest.raises(JobError, match='job "other" not found'):
        find(cluster, kubectl, "other")
    with pytest.raises(JobError, match='job "mnist" not found'):
        find(cluster, kubectl).stop()


@pytest.mark.long
def test_a_failed_fetch_is_reported_and_its_pod_is_removed(tmp_path, kubectl, monkeypatch):
    monkeypatch.setenv("REFUSE", "1")
    cluster = Cluster(
        running(COMPLETE, checkpointClaim="mnist-checkpoint", **READER), [ended(code=0)]
    )
    with pytest.raises(
        JobError,
        match=(
            r"cannot copy the run directory from pod mnist-report-\w+: .*cannot create resource "
            r'"pods/exec"'
        ),
    ) as caught:
        find(cluster, kubectl).files()
    assert caught.value.exit_code == 4
    assert asked(tmp_path)[-1] == "delete"
    monkeypatch.delenv("REFUSE")
    with pytest.raises(JobError, match=r"has no events\.jsonl yet"):
        find(cluster, kubectl).files()


def test_a_coordinator_that_restarts_is_waited_for_by_its_user(kubectl):
    cluster = Cluster(running(checkpointClaim="mnist-checkpoint", **READER), [ended()])
    with pytest.raises(JobError, match="is not running; try again later") as caught:
        find(cluster, kubectl).files()
    assert caught.value.exit_code == 2


def test_the_files_of_an_ephemeral_job_are_gone_after_its_end(kubectl):
    with pytest.raises(JobError, match="were deleted with its coordinator's pod"):
        find(Cluster(running(COMPLETE), [ended(code=0)]), kubectl).files()


def test_a_job_with_a_bucket_is_read_from_there_without_a_pod(
    tmp_path, kubectl, first_round, monkeypatch
):
    store, url = MemoryStore(), "s3://bucket/mnist"
    monkeypatch.setattr("fedcore.runs.object_storage.bucket.open_store", lambda *_: store)
    cluster = Cluster(
        running(COMPLETE, spec={"coordinator": {"checkpoint": {"url": url}}}, phase="Succeeded"), []
    )
    with pytest.raises(
        JobError, match=f"with the AWS credentials of this shell: {url} contains no run"
    ):
        find(cluster, kubectl).files()
    write_run(tmp_path / "volume", first_round)
    write_checkpoint(tmp_path / "volume/versions", 1, b"weights")
    with closing(WorkingCopy(Bucket(url, 0), tmp_path / "volume")) as copy:
        copy.commit(uid=UID)
    find(cluster, kubectl).files(tmp_path / "here")
    assert (tmp_path / "here/model.safetensors").read_bytes() == b"weights"
    assert (tmp_path / "here/events.jsonl").read_bytes() == (
        tmp_path / "volume/events.jsonl"
    ).read_bytes()
    assert asked(tmp_path) == []


@pytest.mark.parametrize(
    ("conditions", "said"),
    [
        pytest.param(
            [FAILED],
            "job mnist has failed .CoordinatorFailed.: the coordinator failed 4 times",
            id="it was refused",
        ),
        pytest.param(
            [COMPLETE], "`fedcore report s3://bucket/mnist`", id="another job has continued its run"
        ),
        pytest.param([], "belongs to another job", id="it has not started"),
    ],
)
def test_the_run_of_another_job_is_not_copied(
    tmp_path, kubectl, first_round, monkeypatch, conditions, said
):
    store, url = MemoryStore(), "s3://bucket/mnist"
    monkeypatch.setattr("fedcore.runs.object_storage.bucket.open_store", lambda *_: store)
    write_run(tmp_path / "volume", first_round)
    write_checkpoint(tmp_path / "volume/versions", 1, b"weights")
    with closing(WorkingCopy(Bucket(url, 0), tmp_path / "volume")) as copy:
        copy.commit(uid="another")
    cluster = Cluster(job(*conditions, spec={"coordinator": {"checkpoint": {"url": url}}}))
    with pytest.raises(JobError, match=said):
        find(cluster, kubectl).files(tmp_path / "runs/here")
    assert list((tmp_path / "runs").iterdir()) == []


def test_the_pod_that_reads_goes_where_the_coordinator_could_and_changes_nothing():
    profile = {"nodeSelector": {"a": "b"}, "template": {"metadata": {"labels": {"cost": "7"}}}}
    mine = make_job({"coordinator.template": {"spec": {"nodeName": "n"}}}, labels={"team": "x"})
    coordinator = dry_run_manifests(mine, make_settings({"coordinator": profile}))[0]
    reader = describe_reader(coordinator)
    snapshot = take_snapshot(running(COMPLETE, checkpointClaim="mine", reader=reader))
    manifest = reader_manifest(snapshot, "mnist-report-1")
    spec = manifest["spec"]
    assert manifest["metadata"]["labels"].items() >= {"team": "x", "cost": "7"}.items()
    assert spec["nodeSelector"] == {"a": "b"}
    assert spec["tolerations"] == coordinator["spec"]["tolerations"]
    assert spec["containers"][0]["resources"] == coordinator["spec"]["containers"][0]["resources"]
    assert "nodeName" not in spec
    assert spec["volumes"] == [
        {"name": "run", "persistentVolumeClaim": {"claimName": "mine", "readOnly": True}}
    ]
    assert spec["containers"][0]["volumeMounts"][0]["readOnly"] is True
    assert spec["containers"][0]["env"] == [
        {"name": "FEDCORE_RUN_DIR", "value": run_dir_of(snapshot)}
    ]
    assert run_dir_of(snapshot) == f"/var/lib/fedcore/mnist-{UID[:8]}"
    assert not any(key.startswith("fedcore.dev/") for key in manifest["metadata"]["labels"])
    assert spec["activeDeadlineSeconds"] > 0


@pytest.mark.long
@pytest.mark.parametrize("phase", ["Running", "Suspended", "Queued"])
def test_a_run_without_an_end_gives_its_newest_checkpoint(tmp_path, kubectl, first_round, phase):
    write_run(tmp_path / "volume", first_round)  # with the models of an earlier end
    (tmp_path / "volume/summary.json").unlink()
    for version in (0, 1):
        write_checkpoint(tmp_path / "volume/versions", version, b"version %d" % version)
    status = {"summary": {"rounds": 1}, "coordinator": {"podName": "mnist-coordinator-1"}}
    spec = {"suspend": phase == "Suspended"}
    raw = running(spec=spec, phase=phase, checkpointClaim="claim", **status, **READER)
    run_dir = find(Cluster(raw, [up()] if phase == "Running" else []), kubectl).files()
    models = {path.name: path.read_bytes() for path in run_dir.rglob("*.safetensors")}
    assert models == {"model.safetensors": b"version 1"}


def test_the_claim_of_a_template_has_the_operators_name_for_it():
    whole = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        **job(startTime="2026-11-25T12:00:00Z", checkpointClaim="named"),
    }
    snapshot, parsed = take_snapshot(whole), parse_job(whole)
    assert snapshot.claim == mounted_claim(parsed)
    assert run_dir_of(snapshot).endswith(run_name(parsed))


def test_a_reason_that_this_version_does_not_know_is_a_failure():
    assert take_snapshot(running(("Failed", "True", "OfALaterVersion", "m"))).result.exit_code == 1
    assert take_snapshot(running()).result is None


@pytest.mark.long
def test_a_stream_that_breaks_off_is_an_error(tmp_path, kubectl):
    (tmp_path / "bin/kubectl").write_text("#!/bin/sh\nprintf nonsense\n")
    with pytest.raises(JobError, match="cannot copy the run directory from pod p"):
        fetch(kubectl, "p", "c", ["events.jsonl"], tmp_path)
