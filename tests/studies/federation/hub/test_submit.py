"""What ``fedcore run --on hub`` sends, and what it refuses before any site is asked."""

import hashlib
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from fedcore import RunError, list_runs, run
from fedcore.coordinator.input_files import StartupError, open_initial
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.jobs.python_api import runs
from fedcore.shipping.archive import read_archive
from fedcore_studies.federation.hub.jobs import list_jobs
from support.local_federation import write_project

pytestmark = pytest.mark.integration

TASK = {"task.py": "raise SystemExit('only a site may import this')\ntask = None\n"}
STUDY = ("--set", "spec.study.purpose=Testing", "--set", "spec.study.contact=Study office")


def test_the_sites_get_a_snapshot_with_its_data_files(federation, fedcore):
    """study-schema-is-not-shipped. The project surrounds the hub, whose files must stay."""
    files = {
        "schema.json": "{}",
        "rows.csv": "",
        "runs/1/.lock": "",
        "runs/1/model.safetensors": "",
        ".fedcoreignore": "/a\n/b\n/c\n",
    }
    write_project(federation.folder, {}, TASK | files | {"requirements.txt": "polars\n"})
    options = ("--on=hub", "--detach", "--upload-data", "--set", "metadata.name=study")
    said = fedcore("run", ".", *options)
    assert "4 files: requirements.txt, rows.csv, schema.json, task.py" in said
    assert "these metrics: loss, accuracy, roc_auc" in said
    assert "The hub is not running" in said
    Path("schema.json").write_text("[]")
    fedcore("run", "job.yaml", *options)
    jobs = list_jobs(federation.hub.jobs)
    archives = [
        read_archive(job.archive.read_bytes(), job.read_request().project.sha256) for job in jobs
    ]
    assert [archive["schema.json"].content for archive in archives] == [b"{}", b"[]"]
    assert jobs[0].read_request().project.requirements == ("polars",)
    assert jobs[1].id in fedcore("why", "study")
    assert "has not started" in fedcore("report", code=2)


@pytest.mark.parametrize(
    ("spec", "files", "words", "message"),
    [
        ({"study": {}}, {}, [], "spec.study.purpose: missing"),
        ({"study": {"purpose": "Testing"}}, {}, [], "spec.study.contact: missing"),
        ({}, {}, ["--sites", "a,b"], "fewer than 3 sites"),
        ({}, {}, ["--sites", "a,b,e"], "e has not joined"),
        ({}, {}, ["--sites", "a,b,c", "--validation-sites", "c"], 'the name "c"'),
        ({}, {}, ["--set", "spec.workers.replicas=8"], "each site gets one worker"),
        ({"workers": {"evaluators": 1}}, {}, [], "name the validation sites"),
        ({"aggregation": {"maxNorm": 1}}, {}, [], "use spec.aggregation.clipNorm"),
        ({"security": {"tls": False}}, {}, [], "always uses TLS"),
        ({"suspend": True}, {}, [], "only to a cluster"),
        ({}, {}, ["--set", "spec.task.initialWeights=none.safetensors"], "No such file"),
        ({}, {}, ["--set", "spec.task.initialWeights=job:earlier"], "neither a URL nor a job"),
        ({}, {}, ["--set", "spec.task.entrypoint=task:tusk"], "task.py has no tusk"),
        (
            {},
            {"statistics.py": "task = 1"},
            ["--set", "spec.task.entrypoint=statistics:task"],
            "standard library; rename yours",
        ),
        ({}, {"task.py": "def task(:"}, [], "task.py:1:"),
        ({}, {"old.pyc": ""}, [], "nobody can review"),
        ({}, {".fedcoreignore": "task.py"}, [], "the task needs task.py"),
        (
            {},
            {"task.py": "from net import task", "net.py": "", ".gitignore": "net.py"},
            [],
            "the task needs net.py",
        ),
    ],
)
def test_a_mistake_is_named_and_nothing_is_queued(federation, fedcore, spec, files, words, message):
    write_project(Path("study"), spec, TASK | files)
    assert message in fedcore("run", "--on=hub", "study", "--detach", *words, code=2)
    assert not list(federation.hub.jobs.iterdir())


def test_the_example_tables_of_a_template_are_refused(fedcore):
    """study-join-accepts-a-job-that-cannot-start."""
    fedcore("init", "fit", "--template", "glm")
    assert "spec.task.parameters.table: this names the example tables" in fedcore(
        "run", "--on=hub", "fit", "--detach", *STUDY, code=2
    )


def test_a_script_is_sent_like_a_task(fedcore):
    write_project(
        Path("study"),
        {"task": {"script": {"path": "train.py"}}},
        {"train.py": "import net", "net.py": ""},
    )
    assert "2 files: net.py, train.py" in fedcore("run", "--on=hub", "study", "--detach")


def write_script_of_study(code="", files=None):
    """Write a project whose study allows five rounds, and does not list its sites in order."""
    terms = {"name": "scans", "dataset": "default", "sites": ["b", "c", "a"], "kinds": ["code"]}
    terms |= {"rounds": 5, "jobs": 9, "until": "2999-01-01"}
    study = {"purpose": "Testing", "contact": "Study office", "terms": terms}
    spec = {"study": study, "task": {"script": {"path": "train.py"}, "dataset": "default"}}
    spec["workers"] = {"replicas": 3}
    write_project(Path("study"), spec, {"train.py": code, **(files or {})})


def test_images_and_checkpoints_stay_here_if_the_user_says_no(federation, fedcore, monkeypatch):
    write_script_of_study(files={"data/cat/1.JPG": "", "best.pt": ""})
    monkeypatch.setattr(TerminalMessenger, "confirm", lambda *_: False)
    said = fedcore("run", "--on=hub", "study", "--detach", code=2)
    assert "look like data or trained models: best.pt, data/cat/1.JPG;" in said
    assert not list(federation.hub.jobs.iterdir())


def test_the_sites_of_a_study_get_the_same_slots_in_any_order(federation, fedcore):
    write_script_of_study()
    assert "warning" not in fedcore("run", "--on=hub", "study", "--detach", "--sites=b,c,a")
    (job,) = list_jobs(federation.hub.jobs)
    assert [site.name for site in job.read_request().parse().spec.workers.sites] == ["a", "b", "c"]


def test_a_logged_metric_that_the_sites_withhold_is_named(fedcore):
    write_script_of_study("import fedcore\nfedcore.log(loss=1, val_acc=1, **{})")
    assert "the code also logs val_acc, which" in fedcore("run", "--on=hub", "study", "--detach")


def test_validate_compares_a_job_with_the_terms_of_its_study(fedcore):
    write_script_of_study("import fedcore\nfor _ in fedcore.epochs(1): pass")
    assert "warning" not in fedcore("validate", "study")
    said = fedcore("validate", "study", "--set=spec.rounds=6")
    assert "sites refuse this job: rounds: the job needs 6, the terms say 5" in said


def test_the_user_may_take_back_more_rounds_that_need_a_review(federation, fedcore, monkeypatch):
    write_script_of_study()
    fedcore("run", "--on=hub", "study", "--detach")
    fedcore("stop", "study")
    monkeypatch.setattr(TerminalMessenger, "confirm", lambda *_: False)
    said = fedcore("resume", "study", "--detach", "--rounds=2", code=2)
    assert "each site has to review the script again, for 2 rounds" in said
    (job,) = list_jobs(federation.hub.jobs)
    assert job.read_request().parse().spec.rounds == 1
    assert "review" not in fedcore("resume", "study", "--detach")


def test_a_site_that_has_not_replied_is_not_left_out_silently(fedcore):
    fedcore("init", "study", "-t", "numpy")
    fedcore("invite", "d")
    assert "d has not joined" in fedcore("run", "--on=hub", "study", "--detach", *STUDY, code=2)
    fedcore("run", "--on=hub", "study", "--detach", "--sites", "a,b,c", *STUDY)


def test_a_large_start_file_is_pinned_and_stays_out_of_the_archive(federation, fedcore):
    write_project(
        Path("study"),
        {"task": {"entrypoint": "task:task", "initialWeights": "start.safetensors"}},
        TASK,
    )
    save_file(
        {"w": np.random.default_rng(0).random(2**20, "f4")},
        start := Path("study/start.safetensors"),
    )
    assert "1 file: task.py" in fedcore("run", "--on=hub", "study", "--detach")
    (job,) = list_jobs(federation.hub.jobs)
    task, content = job.read_request().parse().spec.task, start.read_bytes()
    save_file({"w": np.zeros(1)}, start)
    assert (task.initial_weights_sha256, (job.path / task.initial_weights).read_bytes()) == (
        hashlib.sha256(content).hexdigest(),
        content,
    )
    with pytest.raises(StartupError, match="but initialWeightsSha256 is"):
        open_initial(start, start.parent, task.initial_weights_sha256)


def test_a_task_from_a_notebook_takes_its_modules_along_and_nothing_else(
    federation, fedcore, monkeypatch
):
    Path("helper.py").write_text("STEP = 1")
    Path("patients.csv").write_text("")
    generated = {"notebook_task.py": b"import helper\ndef task(context): return helper.STEP\n"}
    monkeypatch.setattr(runs, "task_module", lambda *_: ("notebook_task:task", generated))
    job = {"spec": {"study": {"purpose": "Testing", "contact": "Study office"}}}

    with pytest.raises(RunError, match=r"^spec.workers.sites: e has not joined"):
        run(print, job=job, on="hub", sites=["a", "b", "e"])
    started = run(print, job=job, rounds=2, on="hub", wait=False)

    (queued,) = list_jobs(federation.hub.jobs)
    assert list(read_archive(queued.archive.read_bytes())) == ["helper.py", "notebook_task.py"]
    assert (started.summary["phase"], started.summary["rounds_target"]) == ("Queued", 2)
    assert [listed.name for listed in list_runs("hub")] == [started.name] == [queued.id]
    assert "The hub is not running" in fedcore("why", started.name)
