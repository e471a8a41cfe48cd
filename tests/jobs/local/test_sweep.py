"""``fedcore sweep`` and ``fedcore.sweep`` on this machine."""

import csv
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import fedcore
from fedcore.jobs.errors import JobError
from fedcore.jobs.sweep.project_version import ProjectVersion
from fedcore.jobs.sweep.settings import combine, format_axis, parse_axis, parse_seeds, read_settings
from fedcore.jobs.sweep.table import SweepTable
from support.limits import HANG_SECONDS
from support.sweep_project import TASK, write_project
from support.waiting import eventually

SWEEP = [sys.executable, "-m", "fedcore.cli.main", "sweep"]
STEP = "spec.task.parameters.step"
FOLDER = Path("runs/sweep-count")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(write_project(tmp_path / "project"))


def sweep(*options, code=0):
    done = subprocess.run(
        [*SWEEP, *options], capture_output=True, text=True, timeout=HANG_SECONDS, check=False
    )
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def column(file, name):
    return [row[name] for row in csv.DictReader(file.read_text().splitlines())]


@pytest.mark.long
def test_the_table_has_means_and_deviations_and_marks_a_failing_setting():
    table = fedcore.sweep(grid={STEP: [-1, 5]}, seeds=[0, 2], changes={"spec.rounds": 3})
    failing, good = table
    assert (failing["failed"], failing["loss"]) == (2, None)
    assert (good["loss"], good["loss_std"]) == pytest.approx((16 + 8 / 6, 2**0.5))
    assert (good["client_mean_loss"], good["client_worst_loss"]) == (17, 18)
    assert "2 of 2 FAILED" in repr(table)
    assert column(FOLDER / "table.csv", "setting") == ["step=-1", "step=5"]
    assert (FOLDER / "curves.png").exists()
    run_dir = Path(table.runs[-1]["run_dir"])
    assert column(run_dir / "clients.csv", "eval_loss") == ["17.0", "18.0", "19.0"]
    assert column(run_dir / "updates.csv", "norm") == ["5.0"] * 3
    said = sweep(f"--grid={STEP}=-1,5", "--seeds=0,2", "--set=spec.rounds=3", code=1)
    assert "4 runs, 4 of them done" in said


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_a_sweep_that_is_killed_repeats_and_loses_no_run(tmp_path, number):
    environment = os.environ | {"HOLD": str(tmp_path / "held")}
    with subprocess.Popen([*SWEEP, "--seeds=0-2"], env=environment) as process:
        try:
            eventually((tmp_path / "held").exists)
            assert "another sweep is using" in sweep(code=2)
        finally:
            process.send_signal(number)
    [finished, interrupted] = sorted(FOLDER.glob("*/events.jsonl"))
    events = finished.read_bytes()

    assert "3 runs, 1 of them done" in sweep("--seeds=0-2")
    assert column(FOLDER / "runs.csv", "client_worst_loss") == ["4.0", "5.0", "6.0"]
    assert finished.read_bytes() == events
    assert column(interrupted.with_name("rounds.csv"), "resume") == ["0", "1"]


@pytest.mark.long
def test_runs_are_kept_until_the_project_changes():
    Path("sweep.yaml").write_text("plain:\n")
    Path("notes.txt").touch()
    with Path("out.txt").open("w") as output:
        subprocess.run(SWEEP, stdout=output, timeout=HANG_SECONDS, check=True)
    Path(".fedcoreignore").write_text("notes.txt")
    Path("sweep.yaml").write_text(f"plain:\nlong: {{{STEP}: 2}}")
    assert "2 runs, 1 of them done" in sweep()
    Path("task.py").write_text(TASK.replace("+ self.step", "- self.step"))
    assert "the project has changed (task.py)" in sweep()
    assert column(FOLDER / "runs.csv", "client_worst_loss") == ["0.0", "-2.0"]


@pytest.mark.long
def test_runs_inside_the_data_folder_are_kept_until_the_data_changes(monkeypatch):
    monkeypatch.setenv("FEDCORE_DATA", str(Path.cwd()))
    Path(".gitignore").write_text("rows.csv")
    Path("rows.csv").write_text("1")
    Path("sweep.yaml").write_text("plain:\n")
    with Path("out.txt").open("w") as output:
        subprocess.run(SWEEP, stdout=output, timeout=HANG_SECONDS, check=True)
    Path("sweep.yaml").write_text(f"plain:\nlong: {{{STEP}: 2}}")
    assert "2 runs, 1 of them done" in sweep()
    Path("rows.csv").write_text("1,2")
    sweep()
    assert len(list(FOLDER.glob("*/model.safetensors"))) == 4


@pytest.mark.long
def test_a_signal_at_the_end_of_a_run_stops_the_sweep():
    at_exit = "atexit.register(os.kill, find_process(context.state_dir.parents[1]), signal.SIGTERM)"
    imports = "import atexit\nfrom fedcore.runs.locks import find_process\n"
    task = TASK.replace("self.seed, self.index =", f"{at_exit}; self.seed, self.index =")
    Path("task.py").write_text(imports + task)
    sweep("--seeds=0-1", "--set=spec.simulation.clients=1", code=130)
    assert len(list(FOLDER.glob("*/model.safetensors"))) == 1


@pytest.mark.long
def test_a_misspelled_parameter_is_named_when_its_run_fails():
    assert "unknown" in sweep(f"--grid={STEP}s=1", code=1)


@pytest.mark.long
def test_a_bad_setting_is_refused_before_any_run_starts():
    with pytest.raises(fedcore.RunError, match='the setting "bad" is invalid'):
        fedcore.sweep(settings={"good": {}, "bad": {"spec.workload.epoch": 2}})
    assert not FOLDER.exists()


@pytest.mark.long
def test_all_runs_must_start_from_the_same_model():
    with pytest.raises(fedcore.RunError, match="may change between the runs of a sweep"):
        fedcore.sweep(settings={"latest": {"spec.task.initialWeights": "job:weekly-*"}})


@pytest.mark.long
def test_private_runs_with_one_seed_have_different_noise_and_their_budgets_add_up():
    Path("sweep.yaml").write_text("first:\nsecond:\n")
    assert "add up, to at most epsilon 1 " in sweep(
        "--set=spec.privacy={unit: client, epsilon: 0.5}"
    )
    assert len({file.read_bytes() for file in FOLDER.glob("*/model.safetensors")}) == 2


@pytest.mark.long
def test_run_can_simulate():
    job = Path("job.yaml")
    job.write_text(job.read_text().replace("  simulation: {clients: 3}\n", ""))
    run = fedcore.run(job, workers=41, simulate=True, report=False)
    assert run.summary["client_metrics"] == {"loss": {"mean": 22, "worst": 42}}


def test_a_grid_has_all_combinations_and_keeps_its_values_as_written():
    axes = [parse_axis("spec.a=1e-3,shards(2)"), parse_axis(format_axis("spec.b", ["x,y", [1, 2]]))]
    assert [setting.name for setting in combine(axes)] == [
        "a=1e-3 b=x,y",
        "a=1e-3 b=[1, 2]",
        "a=shards(2) b=x,y",
        "a=shards(2) b=[1, 2]",
    ]


@pytest.mark.parametrize("text", ["", "- a", "a: 1", "a: {", "a:\na:", "a: {b: 1, b: 2}"])
def test_a_malformed_file_is_refused(text):
    Path("sweep.yaml").write_text(text)
    with pytest.raises(JobError):
        combine([read_settings(Path("sweep.yaml"))])


@pytest.mark.parametrize("text", ["4-2", "-1", "a", "1,"])
def test_bad_seeds_are_refused(text):
    with pytest.raises(ValueError, match="neither a seed"):
        parse_seeds(text)


def test_a_figure_that_some_runs_lack_says_so():
    run = {"setting": "a", "phase": "Succeeded"}
    assert "7.000 (n=1)" in repr(SweepTable([run | {"target_round": 7}, run]))


@pytest.mark.long
def test_the_table_has_the_warnings_the_baselines_and_the_time_of_the_runs():
    # With a step of 2, one client's updates are NaN.
    step = "+ (np.nan if (self.step, self.index) == (2, 0) else self.step)"
    task = TASK.replace("+ self.step", step).replace("1 + self.index", "20")
    Path("task.py").write_text(task.replace('weights["w"][0] +', '100 - weights["w"][0] +'))
    settings = {"sound": {"spec.evaluation.baselines": True}, "faulty": {STEP: 2}}
    table = fedcore.sweep(settings=settings)

    assert column(FOLDER / "table.csv", "warned") == ["0", "1"]
    assert "2 rejected updates" in column(FOLDER / "runs.csv", "warnings")[1]
    assert ["WARNED" in line for line in repr(table).splitlines()] == [False, False, True]
    assert [row["alone_loss"] for row in table] == [99, None]
    summary = json.loads(Path(table.runs[0]["run_dir"], "summary.json").read_text())
    assert table[0]["duration_s"] == summary["duration_s"]
    assert {"alone_loss", "duration_s"} <= set(repr(table).split())


@pytest.mark.long
def test_runs_that_write_to_the_project_are_kept(monkeypatch):
    monkeypatch.setenv("FEDCORE_DATA", str(Path.cwd()))
    Path("model.txt").write_text("of a run before the sweep")
    save = "Path('model.txt').write_text(str(self.seed)); Path(f'{self.seed}.txt').touch()"
    Path("task.py").write_text(TASK.replace("return Trained", f"{save}; return Trained"))
    sweep("--seeds=0")
    sweep("--seeds=0-1")
    assert len(list(FOLDER.glob("*/model.safetensors"))) == 2


def append_to(names):
    for name in names.split():
        with Path(name).open("a") as file:
            file.write("more")


@pytest.mark.parametrize(
    ("during_runs", "afterwards", "changed"),
    [
        pytest.param(["0.pt", "1.pt"], "", [], id="a new file for each run"),
        pytest.param(["old", "old"], "", [], id="overwritten by each run"),
        pytest.param(["old", None], "", [], id="but not by one that fails"),
        pytest.param(["new", "new"], "new", [], id="and by a run outside the sweep"),
        pytest.param(["old", ""], "", ["old"], id="edited during the first run"),
        pytest.param(["", "old"], "", ["old"], id="edited during the last run"),
        pytest.param(["new"], "new", ["new"], id="created during a run and edited later"),
        pytest.param(["new.py"], "", ["new.py"], id="code"),
    ],
)
def test_output_is_told_from_edits(tmp_path, during_runs, afterwards, changed):
    append_to("old")
    digests = set()
    for names in during_runs:
        version = ProjectVersion(Path.cwd(), tmp_path, [])
        digests.add(version.digest)
        before = version.stamp_files()
        append_to(names or "")
        version.record_run(before, has_succeeded=names is not None)
    assert version.list_edits_during_runs() == [name for name in changed if name == "old"]

    append_to(afterwards)
    later = ProjectVersion(Path.cwd(), tmp_path, [])
    assert later.changed == changed
    assert (digests == {later.digest}) == (not changed)
