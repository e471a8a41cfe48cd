"""Each stored run of each format opens whole, and goes on as if nothing had happened."""

import json
import shutil

import pytest
from safetensors.numpy import load_file, save

import fedcore as api
from fedcore.privacy.ledger import read_ledger
from fedcore.runs.event_reader import read_events
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.summary import RunSummary
from support.json_lines import read_json_lines
from support.seaweedfs import BUCKET
from tests.stored.commands import fedcore, read_files
from tests.stored.scenarios import ROUNDS, SCENARIOS, list_formats, unpack, write_job

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("number", list_formats())]


def scenarios(is_wanted=lambda _scenario: True):
    return pytest.mark.parametrize(
        "scenario",
        [pytest.param(one, id=one.name) for one in filter(is_wanted, SCENARIOS.values())],
    )


def lay_out(number, scenario, tmp_path):
    """Return the folder of an example, which has its run and its project."""
    folder = unpack(number, scenario.name, tmp_path)
    url = f"s3://{BUCKET}/{scenario.name}" if scenario.is_in_bucket else None
    scenario.write_project(folder / "project", url=url)
    return folder


def tensors(model):
    """Return a model's bytes. Its header may have sums across sites in an earlier spelling."""
    return save(load_file(model))


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """Return a function that gives the run directory of a scenario's job, run today in one go."""
    runs = {}

    def run(scenario):
        key = (scenario.project, json.dumps(scenario.spec))
        if key not in runs:
            folder = tmp_path_factory.mktemp("undisturbed")
            scenario.write_project(folder / "project")
            fedcore(folder, "run", "project", "--run-dir=run", "--no-report")
            runs[key] = folder / "run"
        return runs[key]

    return run


def read_summary(run_dir):
    return RunSummary.from_json(api.Run(run_dir).summary)


def resume(folder):
    return fedcore(folder, "resume", "run", "--project=project", f"--rounds={ROUNDS}")


@scenarios()
def test_reading_loses_no_event_and_changes_nothing(number, scenario, tmp_path):
    folder = lay_out(number, scenario, tmp_path)
    before = read_files(folder)

    said = fedcore(folder, "why", "run")
    summary = read_summary(folder / "run")
    events = list(read_events(folder / "run/events.jsonl"))

    stored = read_json_lines(folder / "run/events.jsonl")
    assert [event.seq for event in events] == [line["seq"] for line in stored]
    assert summary.rounds_completed == sum(line["event"] == "round_closed" for line in stored) >= 2
    assert summary.phase == ("Succeeded" if scenario.end == "finished" else "Interrupted")
    if scenario.project == "script":
        assert "half precision" in said
    assert read_files(folder) == before


@scenarios(lambda one: one.name.startswith(("task", "script", "masked")))
def test_the_report_has_the_model_and_the_warnings(number, scenario, tmp_path):
    folder = lay_out(number, scenario, tmp_path)
    fedcore(folder, "report", "run")

    checkpoint = folder / "run/versions/000002.safetensors"
    assert (folder / "run/model.safetensors").read_bytes() == checkpoint.read_bytes()
    summary = json.loads((folder / "run/summary.json").read_text())
    assert summary["rounds_completed"] == 2
    if scenario.project == "script":
        assert [caveat["kind"] for caveat in summary["caveats"]] == ["half_precision"] * 2
        assert "half precision" in (folder / "run/report.html").read_text()


@scenarios(lambda one: one.end == "finished" and not one.is_in_bucket)
def test_a_finished_run_is_evaluated_and_started_from(number, scenario, tmp_path):
    folder = lay_out(number, scenario, tmp_path)
    trained = read_summary(folder / "run")

    (folder / "data").write_text("rows")
    with (folder / "project/hold.py").open("a") as module:
        module.write(f"Path({str(folder / 'data')!r}).read_text()  # the job's FEDCORE_DATA\n")
    fedcore(folder, "evaluate", "run", "--project=project", "--data=data", "--run-dir=evaluated")
    assert read_summary(folder / "evaluated").metrics == {"test_loss": trained.metrics["loss"]}

    spec = json.loads((folder / "project/job.yaml").read_text())["spec"]
    task = spec["task"] | {"initialWeights": "../run/model.safetensors"}
    write_job(folder / "project", "next", spec | {"task": task, "rounds": 1})
    fedcore(folder, "run", "project", "--run-dir=next", "--no-report")
    assert read_summary(folder / "next").initial_metrics == trained.metrics


@scenarios(lambda one: one.name == "script-finished")
def test_a_script_exports_its_model(number, scenario, tmp_path):
    folder = lay_out(number, scenario, tmp_path)
    fedcore(folder, "export", "run", "--project=project", "--output=exported", "--yes")
    [exported] = (folder / "exported").rglob("final.safetensors")
    assert tensors(exported) == tensors(folder / "run/model.safetensors")


@scenarios(lambda one: not one.is_private and not one.is_in_bucket)
def test_continued_it_gives_the_model_of_an_undisturbed_job(
    number, scenario, tmp_path, undisturbed
):
    folder = lay_out(number, scenario, tmp_path)
    earlier = list(read_events(folder / "run/events.jsonl"))
    versions = read_files(folder / "run/versions")

    resume(folder)

    expected = undisturbed(scenario)
    for name in ("model.safetensors", "best.safetensors"):
        assert tensors(folder / "run" / name) == tensors(expected / name)
    summary = read_summary(folder / "run")
    assert {(one.kind, one.worker) for one in summary.caveats} == {
        (one.kind, one.worker) for one in read_summary(expected).caveats
    }
    assert not summary.events_damaged
    assert not summary.rollbacks
    if scenario.end == "finished":
        ended = read_files(folder / "run/ended")
        assert ended["round-2.safetensors"] == versions["000002.safetensors"]
    kept = [event for event in earlier if event.event != "run_finished"]
    assert list(read_events(folder / "run/events.jsonl"))[: len(kept)] == kept


@scenarios(lambda one: one.is_private)
def test_a_private_run_keeps_its_spent_budget(number, scenario, tmp_path):
    folder = lay_out(number, scenario, tmp_path)
    spent = {path: read_ledger(path) for path in (folder / "run").rglob("*.ledger")}
    assert spent
    assert all(len(charges) >= 2 for charges in spent.values())

    resume(folder)

    for path, charges in spent.items():
        assert read_ledger(path)[: len(charges)] == charges
        # The noise was chosen for so many rounds, and one that is repeated is charged again.
        assert len(read_ledger(path)) <= ROUNDS
    summary = read_summary(folder / "run")
    assert summary.rounds_completed >= 3
    assert 7 < summary.epsilon <= 8


@scenarios(lambda one: one.is_in_bucket)
def test_a_run_in_a_bucket_is_read_and_continued(
    number, scenario, tmp_path, undisturbed, seaweedfs, monkeypatch
):
    for name, value in seaweedfs.items():
        monkeypatch.setenv(name, value)
    folder = lay_out(number, scenario, tmp_path)
    url = f"s3://{BUCKET}/{scenario.name}"
    bucket = Bucket(url, 30)
    bucket.delete(bucket.keys())
    objects = read_files(folder / "objects")
    for key, content in objects.items():
        bucket.put(key, content)

    assert ("succeeded" if scenario.end == "finished" else "has not ended") in fedcore(
        folder, "why", url
    )
    fedcore(folder, "report", url)
    [copy] = (folder / "runs").iterdir()
    assert tensors(copy / "model.safetensors") == tensors(
        folder / "run/versions/000002.safetensors"
    )
    assert {key: bucket.get(key)[0] for key in bucket.keys()} == objects  # noqa: SIM118

    # As on a cluster, only the workers' state is anywhere else.
    shutil.copytree(folder / "run/state", folder / "restored/state")
    (folder / "restored/job.yaml").write_bytes((folder / "run/job.yaml").read_bytes())
    fedcore(folder, "run", "project", "--run-dir=restored", "--no-report")
    expected = undisturbed(scenario) / "model.safetensors"
    assert bucket.get("model.safetensors")[0] == expected.read_bytes()

    fedcore(folder, "report", url)
    assert (copy / "ended/round-2.safetensors").exists() == (scenario.end == "finished")
