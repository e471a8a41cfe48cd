"""``kubectl fedjob report``: what is fetched and from where, and what a status alone
still tells.
"""

from __future__ import annotations

import json
import sys
from contextlib import closing
from dataclasses import dataclass, field

import pytest
from obstore.store import MemoryStore

from fedcore.jobs.kubernetes.errors import ApiError, CommandError
from fedcore.jobs.kubernetes.fetch import (
    _coordinator_spec,
    fetch,
    open_reader,
    reader_pod,
    run_dir_of,
)
from fedcore.jobs.kubernetes.kubectl import Kubectl, Target
from fedcore.jobs.kubernetes.report import ReportOptions, report
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.working_copy import WorkingCopy
from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import run_name
from fedcore_operator.resources.checkpoint_volume import mounted_claim
from fedcore_operator.resources.pods import dry_run_manifests
from support.checkpoints import write_checkpoint
from support.events import Log, begin
from support.fedjob_objects import UID, ago, ended, job, running, up
from support.operator_objects import make_job, make_settings

IMAGES = {"images": {"coordinator": "registry/fedcore-coordinator:1", "worker": "w"}}
COMPLETE = ("Complete", "True", "Completed", "all 20 rounds are done")
FAILED = ("Failed", "True", "CoordinatorFailed", "the coordinator failed 4 times")
FAKE = """\
#!{python}
# kubectl of a cluster whose pods are this machine: exec runs the command here, all else is written down.
import os, sys
arguments = sys.argv[1:]
with open({log!r}, "a") as log:
    print(*arguments[:5], file=log)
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

    def get(self, path, **_):
        if path.endswith("/federatedjobs/mnist"):
            return self.job
        if path.endswith(("/pods", "/events")):
            return {"items": self.pods if path.endswith("/pods") else []}
        found = [
            one
            for one in (*self.pods, *self.claims)
            if path.endswith(f"/{one['metadata']['name']}")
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
    return Kubectl(Target(), "ns")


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


def asked(tmp_path):
    log = tmp_path / "log"
    return [line.split()[1] for line in log.read_text().splitlines()] if log.exists() else []


@pytest.mark.slow
def test_a_running_coordinator_is_asked_and_no_pod_is_made(tmp_path, kubectl, first_round, capsys):
    write_run(tmp_path / "volume", first_round)
    cluster = Cluster(running(checkpointClaim="mnist-checkpoint"), [up()])
    assert report(cluster, kubectl, "mnist", ReportOptions()) == 0
    out = capsys.readouterr().out.splitlines()
    (run_dir,) = (tmp_path / "runs").iterdir()
    assert run_dir.name == "20261125-115900-mnist"
    assert out[0] == "Running: 1 round of 2 completed"
    assert out[1] == f"  Report  runs/{run_dir.name}/report.html"
    assert out[2].startswith(f"  Data    runs/{run_dir.name}/  rounds.csv")
    assert "The job was Running when this was copied" in (run_dir / "report.html").read_text()
    assert json.loads((run_dir / "summary.json").read_text())["phase"] == "Interrupted", (
        "it may go on"
    )
    assert not (run_dir / "model.safetensors").exists()
    assert asked(tmp_path) == ["exec"]

    # Later on the same run replaces what was fetched before; another one does not.
    first_round.add(
        3, "round_opened", round=2, version=1, participants=2, required=2, deadline_s=600
    )
    write_run(tmp_path / "volume", first_round)
    assert report(cluster, kubectl, "mnist", ReportOptions(model=True)) == 0
    assert (run_dir / "events.jsonl").read_text().count("round_opened") == 2
    assert (run_dir / "model.safetensors").read_bytes() == b"weights"
    assert (run_dir / "best.safetensors").read_bytes() == b"best"
    first_round[0] = first_round[0].model_copy(update={"run_id": "another"})
    write_run(tmp_path / "volume", first_round)
    with pytest.raises(CommandError, match="contains other files"):
        report(cluster, kubectl, "mnist", ReportOptions())
    assert [entry.name for entry in (tmp_path / "runs").iterdir()] == [run_dir.name], (
        "nothing half-fetched stays"
    )


@pytest.mark.slow
def test_a_best_model_that_is_a_hard_link_to_the_final_one_is_copied(tmp_path, kubectl):
    names = ["model.safetensors", "best.safetensors"]
    (tmp_path / "volume" / names[0]).write_bytes(b"weights")
    (tmp_path / "volume" / names[1]).hardlink_to(tmp_path / "volume" / names[0])
    assert fetch(kubectl, "p", "c", names, tmp_path) == names
    assert [(tmp_path / name).read_bytes() for name in names] == [b"weights"] * 2


@pytest.mark.slow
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
        assert report(cluster, kubectl, "mnist", ReportOptions(tmp_path / "copy")) == 0
        assert {path.name: path.read_text() for path in (tmp_path / "copy/results").iterdir()} == {
            "fit.csv": text
        }


@pytest.mark.slow
def test_after_the_end_a_pod_reads_the_claim_and_is_taken_away(
    tmp_path, kubectl, first_round, capsys
):
    write_run(tmp_path / "volume", first_round)
    cluster = Cluster(
        running(FAILED, checkpointClaim="mnist-checkpoint", phase="Failed", **IMAGES), [ended()]
    )
    assert report(cluster, kubectl, "mnist", ReportOptions(run_dir=tmp_path / "here")) == 0
    assert capsys.readouterr().out.startswith("✖ Failed: CoordinatorFailed after 1 round in ")
    assert "the coordinator failed 4 times" in (tmp_path / "here/report.html").read_text()
    assert asked(tmp_path) == ["create", "wait", "exec", "delete"]


@pytest.mark.slow
def test_what_cannot_be_fetched_is_said_and_the_pod_is_taken_away_all_the_same(
    tmp_path, kubectl, monkeypatch
):
    monkeypatch.setenv("REFUSE", "1")
    cluster = Cluster(
        running(COMPLETE, checkpointClaim="mnist-checkpoint", **IMAGES), [ended(code=0)]
    )
    with pytest.raises(
        CommandError,
        match=(
            r"cannot copy the run directory from pod mnist-report-\w+: .*cannot create resource "
            r'"pods/exec"'
        ),
    ) as caught:
        report(cluster, kubectl, "mnist", ReportOptions())
    assert caught.value.exit_code == 4
    assert asked(tmp_path)[-1] == "delete"
    monkeypatch.delenv("REFUSE")
    with pytest.raises(CommandError, match=r"has no events\.jsonl yet"):
        report(cluster, kubectl, "mnist", ReportOptions())


def test_a_coordinator_that_restarts_is_waited_for_by_its_user(kubectl):
    cluster = Cluster(running(checkpointClaim="mnist-checkpoint", **IMAGES), [ended()])
    with pytest.raises(CommandError, match="is not running; try again later") as caught:
        report(cluster, kubectl, "mnist", ReportOptions())
    assert caught.value.exit_code == 2


@pytest.mark.slow
def test_without_a_claim_the_report_has_what_the_status_holds(tmp_path, kubectl, capsys):
    rounds = [
        {"round": number, "seconds": "1.5", "accepted": 3, "required": 3, "late": number % 2}
        for number in range(16, 21)
    ]
    metrics = [{"name": "accuracy", "value": "0.91"}]
    result = {"reason": "Completed", "rounds": 20, "metrics": metrics}
    shown = running(
        COMPLETE,
        result=result,
        progress={"round": 20, "recentRounds": rounds, "late": 4},
        completionTime=ago(10),
    )
    assert report(Cluster(shown, [ended(code=0)]), kubectl, "mnist", ReportOptions()) == 0
    said = capsys.readouterr()
    assert said.out.startswith(
        "✔ Succeeded: 20 rounds in 50.0 s · accuracy 0.910 · quorum in 20 of 20 rounds · 4 late "
        "updates"
    )
    assert "was deleted with its coordinator's pod" in said.err
    (run_dir,) = (tmp_path / "runs").iterdir()
    assert {path.stem for path in (run_dir / "plots").iterdir()} == {
        "accuracy",
        "quorum",
        "round_duration",
    }
    html = (run_dir / "report.html").read_text()
    assert "only the last five rounds" in html
    assert "None" not in html
    assert asked(tmp_path) == []


def test_a_job_with_a_bucket_is_read_from_there_without_a_pod(
    tmp_path, kubectl, first_round, monkeypatch
):
    store, url = MemoryStore(), "s3://bucket/mnist"
    monkeypatch.setattr("fedcore.runs.object_storage.bucket.open_store", lambda *_: store)
    cluster = Cluster(
        running(COMPLETE, spec={"coordinator": {"checkpoint": {"url": url}}}, phase="Succeeded"), []
    )
    with pytest.raises(
        CommandError, match=f"with the AWS credentials of this shell: {url} contains no run"
    ):
        report(cluster, kubectl, "mnist", ReportOptions())
    write_run(tmp_path / "volume", first_round)
    write_checkpoint(tmp_path / "volume/versions", 1, b"weights")
    with closing(WorkingCopy(Bucket(url, 0), tmp_path / "volume")) as copy:
        copy.commit(uid=UID)
    monkeypatch.setattr("fedcore.jobs.kubernetes.report.can_draw", lambda: False)
    report(cluster, kubectl, "mnist", ReportOptions(run_dir=tmp_path / "here", model=True))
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
    with pytest.raises(CommandError, match=said):
        report(cluster, kubectl, "mnist", ReportOptions(run_dir=tmp_path / "runs/here", model=True))
    assert list((tmp_path / "runs").iterdir()) == []


def test_the_pod_that_reads_goes_where_the_coordinator_could_and_changes_nothing():
    snapshot = take_snapshot(running(COMPLETE, checkpointClaim="mine"))
    like = {
        "nodeSelector": {"a": "b"},
        "tolerations": [{"key": "gpu"}],
        "nodeName": "node-1",
        "containers": ["others"],
    }
    manifest = reader_pod(snapshot, "mnist-report-1", "image", like)
    spec = manifest["spec"]
    assert (spec["nodeSelector"], spec["tolerations"]) == ({"a": "b"}, [{"key": "gpu"}])
    assert "nodeName" not in spec
    assert spec["volumes"] == [{"name": "run", "persistentVolumeClaim": {"claimName": "mine"}}]
    assert spec["containers"][0]["volumeMounts"][0]["readOnly"] is True
    assert spec["containers"][0]["env"] == [
        {"name": "FEDCORE_RUN_DIR", "value": run_dir_of(snapshot)}
    ]
    assert run_dir_of(snapshot) == f"/var/lib/fedcore/mnist-{UID[:8]}"
    assert not any(key.startswith("fedcore.dev/") for key in manifest["metadata"]["labels"])
    assert spec["activeDeadlineSeconds"] > 0


def test_the_pod_that_reads_follows_the_profile_after_the_coordinators_pod_is_gone():
    claim = dry_run_manifests(
        make_job(), make_settings({"coordinator": {"nodeSelector": {"a": "b"}}})
    )[-1]
    cluster = Cluster(running(FAILED, checkpointClaim=claim["metadata"]["name"]), claims=[claim])
    assert _coordinator_spec(cluster, take_snapshot(cluster.job))["nodeSelector"] == {"a": "b"}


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


@pytest.mark.slow
def test_a_stream_that_breaks_off_is_an_error(tmp_path, kubectl):
    (tmp_path / "bin/kubectl").write_text("#!/bin/sh\nprintf nonsense\n")
    with pytest.raises(CommandError, match="cannot copy the run directory from pod p"):
        fetch(kubectl, "p", "c", ["events.jsonl"], tmp_path)


def test_a_place_is_none_only_when_the_directory_is_gone(kubectl):
    with open_reader(
        Cluster({}), kubectl, take_snapshot(running(COMPLETE), [ended(code=0)])
    ) as found:
        assert found is None
    with open_reader(Cluster({}), kubectl, take_snapshot(running(), [up()])) as found:
        assert found == ("mnist-coordinator-1", "coordinator")


def test_the_status_alone_has_the_best_round_and_does_not_claim_how_a_metric_was_computed(
    tmp_path, kubectl, capsys
):
    metrics, best = (
        [{"name": "f1", "value": "0.5"}, {"name": "accuracy", "value": "0.9"}],
        {"round": 3, "metric": "f1", "value": "0.75"},
    )
    result = {"reason": "NoImprovement", "rounds": 6, "metrics": metrics, "best": best}
    cluster = Cluster(
        running(("Complete", "True", "NoImprovement", ""), phase="Succeeded", result=result), []
    )
    assert report(cluster, kubectl, "mnist", ReportOptions(run_dir=tmp_path / "here")) == 0
    shown, html = capsys.readouterr().out, (tmp_path / "here/report.html").read_text()
    assert " · f1 0.500 · accuracy 0.900" in shown
    assert "  Best    f1 0.750 in round 3" in shown
    assert "<td>f1</td><td>0.750</td><td>0.500</td><td>all sites</td>" in html
    assert "mean of sites" not in shown + html
