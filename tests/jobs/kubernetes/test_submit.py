"""``kubectl fedjob submit`` without a cluster: the objects for a folder. tests/e2e/test_submit.py
creates them.
"""

import base64
import json
import random
import shutil

import pytest
import yaml
from typer.testing import CliRunner

from fedcore.cli.fedjob import main
from fedcore.cli.init import init, templates
from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.kubernetes.submit import prepare
from fedcore.jobs.python_api.submission import PythonProject, submit_elsewhere
from fedcore.shipping.archive import read_archive, unpack
from fedcore.spec.loading import parse_job, resolved
from support.messenger import Transcript
from tests.cluster.places import REPOSITORY


@pytest.fixture
def project(tmp_path):
    assert init("mine", tmp_path, "numpy") == 0
    return tmp_path / "mine"


def dry_run(*arguments, code=0):
    result = CliRunner().invoke(
        main.build_app(), ["submit", *map(str, arguments), "--dry-run"], env={"PATH": ""}
    )
    assert result.exit_code == code, result.stderr
    assert bool(result.stdout) == (code == 0)
    return result


def objects(*arguments):
    *config_maps, job = yaml.safe_load_all(dry_run(*arguments).stdout)
    return config_maps, job


def edit(project, old, new):
    text = (project / "job.yaml").read_text()
    assert old in text
    (project / "job.yaml").write_text(text.replace(old, new, 1))


@pytest.mark.parametrize("template", templates())
def test_every_template_can_be_submitted(tmp_path, template):
    init("mine", tmp_path, template)
    has_tables = any((tmp_path / "mine").glob("*.csv"))
    config_maps, job = objects(tmp_path / "mine", *["--upload-data"] * has_tables)
    shipped = parse_job(job, "output").spec.project
    assert list(shipped.config_maps) == [one["metadata"]["name"] for one in config_maps]
    assert bool(shipped.requirements) == (tmp_path / "mine/requirements.txt").exists()


@pytest.mark.long
def test_a_project_at_the_limit_fits_the_annotations_of_kubectl_apply(project, tmp_path):
    noise = random.Random(0).randbytes(2**20 - 8000)
    (project / "noise.bin").write_bytes(noise)
    config_maps, job = objects(project)
    assert all(one["immutable"] and len(json.dumps(one)) < 250 * 2**10 for one in config_maps)
    data = b"".join(base64.b64decode(one["binaryData"]["archive"]) for one in config_maps)
    unpack(data, job["spec"]["project"]["sha256"], tmp_path / "pod")
    assert (tmp_path / "pod/noise.bin").read_bytes() == noise


def test_the_digest_follows_the_code_and_not_the_job_file(project):
    first = objects(project)[0]
    edit(project, "rounds: 5", "rounds: 50")
    config_maps, job = objects(project)
    assert (config_maps, job["spec"]["rounds"]) == (first, 50)
    (project / "task.py").write_text("changed = True\n")
    assert objects(project)[0][0]["metadata"]["name"] != first[0]["metadata"]["name"]


def test_options_change_the_job(project):
    (config_map,), job = objects(
        project / "job.yaml",
        "--set=metadata.name=other",
        "-n",
        "team",
        "--set=spec.workers.image=mine:1",
    )
    assert job["metadata"] == {"name": "other", "namespace": "team"}
    assert (config_map["metadata"]["name"][:14], config_map["metadata"]["namespace"]) == (
        "other-project-",
        "team",
    )
    assert job["spec"]["workers"]["image"] == "mine:1"


def test_set_changes_any_field_but_not_the_files(project):
    fields = (
        "spec.rounds=7",
        "spec.task.parameters.learningRate=0.10",
        "spec.quorum={percent: 100}",
        "metadata.name=loses",
    )
    config_maps, job = objects(
        project, *(f"--set={field}" for field in fields), "--set=metadata.name=mine"
    )
    spec = job["spec"]
    assert (spec["rounds"], spec["task"]["parameters"]["learningRate"], spec["quorum"]) == (
        7,
        "0.10",
        {"percent": 100},
    )
    assert config_maps == objects(project)[0]


@pytest.mark.parametrize(
    ("option", "said"),
    [
        ("--set=spec.rounds=0", "--set spec.rounds: 0 is out of range"),
        ("--set=spec.rounds", "invalid assignment"),
        ("--set=spec.project.requirements=[a]", "cannot change spec.project"),
    ],
)
def test_an_option_that_cannot_take_effect_is_refused(project, option, said):
    assert said in dry_run(project, option, code=2).stderr


def test_files_can_be_ignored_but_not_the_task(project):
    plain = objects(project)
    (project / "last.ckpt").touch()
    assert objects(project, "--upload-data") != plain
    (project / ".fedcoreignore").write_text("*.ckpt")
    assert objects(project) == plain
    (project / ".fedcoreignore").write_text("*.py")
    assert "spec.task needs task.py, which is ignored" in dry_run(project, code=2).stderr


def test_a_link_out_of_the_project_is_refused(project):
    (project.parent / "outside").touch()
    (project / "link").symlink_to("../outside")
    assert "outside the project" in dry_run(project, code=2).stderr


def test_it_says_what_stays_behind(project):
    for name in (".env", "credentials.json"):
        (project / name).write_text("secret")
    edit(project, "apiVersion", "kind: PersistentVolumeClaim\n---\napiVersion")
    shipping, credentials, others = dry_run(project).stderr.splitlines()
    assert "task.py" in shipping
    assert ".env" not in shipping
    assert "credentials.json" in credentials
    assert "apply its other objects" in others


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("rounds: 5", "rounds: 0", "job.yaml:7: spec.rounds: 0 is out of range"),
        (
            "    parameters:",
            "    initialWeights: gone.safetensors\n    parameters:",
            "needs gone.safetensors, which does not exist",
        ),
        (
            "    parameters:",
            "    initialWeights: ../outside\n    parameters:",
            "needs ../outside, which is ignored or outside",
        ),
    ],
)
def test_a_job_that_could_not_run_is_refused(project, old, new, said):
    (project.parent / "outside").touch()
    edit(project, old, new)
    assert said in dry_run(project, code=2).stderr


def test_a_folder_without_a_job_is_refused(tmp_path):
    assert "job.yaml does not exist" in dry_run(tmp_path, code=2).stderr
    (tmp_path / "pyproject.toml").write_text("[tool.flwr.app]")
    assert "a Flower app needs a job file" in dry_run(tmp_path, code=2).stderr


def test_a_job_file_with_all_defaults_can_be_submitted(project):
    before = parse_job(objects(project)[1], "output")
    (project / "job.yaml").write_text(resolved(project / "job.yaml"))
    assert parse_job(objects(project)[1], "output").model_dump() == before.model_dump()


@pytest.mark.parametrize(
    ("job", "default", "taken", "name"),
    [
        ({}, "mean", [], "mean"),
        ({}, "mean", ["mean", "mean-2"], "mean-3"),
        ({}, "m" * 45, ["m" * 45], "m" * 43 + "-2"),
        ({"metadata": {"labels": {"team": "a"}}}, "mean", ["mean"], "mean-2"),
        ({"metadata": {"name": "mine"}}, "mean", ["mine"], "mine"),
    ],
)
def test_a_job_from_python_gets_a_free_name_unless_it_has_one(
    job, default, taken, name, tmp_path, monkeypatch
):
    class Preparing:
        def submit(self, request):
            return prepare(request, lambda _: [], Transcript(), lambda _: taken)

    monkeypatch.chdir(tmp_path)
    assignments = (("spec.task.entrypoint", "mean:Mean"),)
    project = PythonProject(job, default, assignments, {"mean.py": b"Mean = None"})
    submission = submit_elsewhere(project, Preparing(), (), (), upload_data=False)
    assert submission.job["metadata"]["name"] == name
    assert submission.config_maps[0]["metadata"]["name"].startswith(f"{name}-project-")


STUDY = REPOSITORY / "examples/heart-study"
HOSPITALS = ["hospital-a", "hospital-b", "hospital-c", "hospital-d"]


@pytest.mark.parametrize(
    ("folder", "validation_sites", "files"),
    [
        pytest.param("statistics", (), None, marks=pytest.mark.long),
        ("network", ("hospital-d",), ["task.py"]),
    ],
)
@pytest.mark.studies
def test_a_study_goes_to_its_sites_which_get_only_the_code_that_they_run(
    folder, validation_sites, files
):
    submission = prepare(
        RunRequest(STUDY / folder, validation_sites=validation_sites),
        lambda _: ["bank", *reversed(HOSPITALS)],
        Transcript(),
    )
    spec = parse_job(submission.job, "job").spec
    assert [site.name for site in spec.workers.sites] == [*HOSPITALS[:3], *validation_sites]
    assert spec.workers.evaluators == len(validation_sites)
    assert (
        spec.project.for_sites
        and list(read_archive(base64.b64decode(submission.config_maps[0]["binaryData"]["archive"])))
    ) == files


@pytest.mark.parametrize(
    ("options", "members", "message"),
    [
        ({}, [], "has no admitted sites"),
        ({"sites": ("a", "b", "x")}, ["a", "b", "c"], "x has not joined"),
        (
            {"assignments": (("spec.rounds", "51"),)},
            HOSPITALS,
            "rounds: the job needs 51, the terms say 50",
        ),
    ],
)
@pytest.mark.studies
def test_a_study_is_checked_before_any_site_is_asked(options, members, message):
    with pytest.raises(JobError, match=message):
        prepare(RunRequest(STUDY / "network", **options), lambda _: members, Transcript())


@pytest.mark.studies
def test_a_study_without_terms_goes_to_all_sites_and_needs_a_purpose(tmp_path):
    folder = shutil.copytree(STUDY / "network", tmp_path / "network")
    request = RunRequest(folder, validation_sites=("b",))
    (tmp_path / "study.yaml").write_text("{purpose: Testing, contact: Study office}")
    job = prepare(request, lambda _: ["d", "c", "b", "a"], Transcript()).job
    assert [site["name"] for site in job["spec"]["workers"]["sites"]] == ["a", "c", "d", "b"]
    (tmp_path / "study.yaml").write_text("{purpose: ' ', contact: Study office}")
    with pytest.raises(JobError, match=r"study\.purpose"):
        prepare(request, lambda _: ["a", "b", "c", "d"], Transcript())


@pytest.mark.studies
def test_a_study_with_only_a_codebook_stays_in_pods(tmp_path):
    folder = shutil.copytree(STUDY / "network", tmp_path / "network")
    (tmp_path / "study.yaml").write_text("codebook: {variables: {age: {}}}")
    spec = prepare(RunRequest(folder), lambda _: ["a", "b", "c"], Transcript()).job["spec"]
    assert "sites" not in spec["workers"]
    assert spec["study"]["codebook"] == {"variables": {"age": {}}}


@pytest.mark.studies
def test_a_dry_run_takes_the_sites_from_the_terms_or_needs_their_names(project):
    _, job = objects(STUDY / "network")
    names = [site["name"] for site in job["spec"]["workers"]["sites"]]
    assert names == ["hospital-a", "hospital-b", "hospital-c"]
    without_terms = dry_run(project, "--set=spec.study.purpose=Testing", code=2)
    assert "name them with --sites" in without_terms.stderr


@pytest.mark.parametrize("name", ["patients.csv", "scan.png", "best.pt"])
def test_without_a_terminal_data_is_uploaded_only_with_the_flag(project, name):
    assert "warning" not in dry_run(project).stderr
    (project / name).touch()
    refusal = dry_run(project, code=2).stderr
    assert f"nobody can be asked about {name}" in refusal
    assert "--upload-data" in refusal
    assert name in dry_run(project, "--upload-data").stderr
    (project / ".fedcoreignore").write_text(name)
    assert name not in dry_run(project).stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("folder", "change"),
    [("network", "entrypoint=task:tusk"), ("regression", "parameters.model=tusk")],
)
@pytest.mark.studies
def test_a_mistake_in_the_task_of_a_study_is_found_at_once(folder, change):
    assert (
        "tusk"
        in dry_run(STUDY / folder, "--sites=a,b,c", f"--set=spec.task.{change}", code=2).stderr
    )


@pytest.mark.parametrize("setting", ["image=own:1", "resources={limits: {nvidia.com/gpu: 1}}"])
@pytest.mark.parametrize("is_warned", [True, False])
@pytest.mark.studies
def test_settings_of_pods_are_warned_of_if_all_workers_are_at_sites(project, setting, is_warned):
    study = "--set=spec.study={purpose: Train a model., contact: study@example.org}"
    options = ["--sites=a,b,c", study] if is_warned else []
    said = dry_run(project, *options, f"--set=spec.workers.{setting}").stderr
    assert (f"nothing uses spec.workers.{setting.partition('=')[0]}" in said) == is_warned


@pytest.mark.parametrize(("indexes", "is_warned"), [("0-1", True), ("0-2", False)])
def test_workers_without_data_are_warned_of(project, indexes, is_warned):
    data = f'--set=spec.workers.data=[{{indexes: "{indexes}", claimName: a, mountPath: /data}}]'
    said = dry_run(project, "--workers=3", data).stderr
    assert ("warning: no entry of spec.workers.data covers the index 2" in said) == is_warned
