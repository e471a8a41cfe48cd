"""``kubectl fedjob submit`` without a cluster: the objects for a folder. tests/e2e/test_submit.py
creates them.
"""

import base64
import json
import random
import re
import shlex

import pytest
import yaml
from typer.testing import CliRunner

from fedcore.cli.fedjob import main
from fedcore.cli.init import init, templates
from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.errors import ApiError, CommandError
from fedcore.jobs.kubernetes.origin import ORIGIN_ANNOTATION
from fedcore.jobs.kubernetes.submit import (
    SubmitOptions,
    check_replaceable,
    continued_spec,
    prepare,
    submit,
)
from fedcore.shipping.archive import read_archive, unpack
from fedcore.spec.loading import parse_job, resolved
from support.cluster_model import Cluster, Operator
from support.fedjob_objects import NOW, VALID, last_exit, snapshot, why
from support.fedjob_objects import job as stored
from tests.cluster.places import REPOSITORY

FAILED = ("Failed", "True", "StrategyFailed", "")
COMPLETE = ("Complete", "True", "Completed", "")
BUCKET = {"coordinator": {"checkpoint": {"url": "s3://bucket/run"}}}
PROGRESS = {"round": 20, "totalRounds": 20}


@pytest.fixture
def project(tmp_path):
    assert init("mine", tmp_path) == 0
    return tmp_path / "mine"


def dry_run(*arguments, code=0):
    result = CliRunner().invoke(
        main.app, ["submit", *map(str, arguments), "--dry-run"], env={"PATH": ""}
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
    config_maps, job = objects(tmp_path / "mine")
    shipped = parse_job(job, "output").spec.project
    assert list(shipped.config_maps) == [one["metadata"]["name"] for one in config_maps]
    assert bool(shipped.requirements) == (tmp_path / "mine/requirements.txt").exists()


@pytest.mark.slow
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
        project / "job.yaml", "--name=other", "-n", "team", "--image=mine:1"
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
    config_maps, job = objects(project, *(f"--set={field}" for field in fields), "--name=mine")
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
        ("--continue", "cannot be combined"),
    ],
)
def test_an_option_that_cannot_take_effect_is_refused(project, option, said):
    assert said in dry_run(project, option, code=2).stderr


@pytest.mark.parametrize(("claim", "flag"), [("c", "--continue"), ("", "--replace")])
def test_the_command_that_why_prints_submits_the_same_job_from_any_directory(
    project, monkeypatch, claim, flag
):
    monkeypatch.chdir(project)
    options = SubmitOptions("mnist", "ns", "mine:1", (("spec.task.parameters.note", "it's {a} b"),))
    first = prepare(project.relative_to(project), options)
    job = stored(
        VALID,
        FAILED,
        spec=first.job["spec"],
        metadata={"annotations": first.annotations},
        checkpointClaim=claim,
    )
    words = shlex.split(re.findall("`kubectl fedjob submit (.*?)`", why(snapshot(job), NOW))[0])
    words.remove(flag)
    monkeypatch.chdir(project.parent)
    assert objects(*words)[1] == first.job


def refused_prefix(**fields):
    """Return a job whose coordinator has found another run in its bucket."""
    failed = ("Failed", "True", "NonRetryableExit", "")
    return snapshot(
        stored(
            VALID,
            failed,
            coordinator={"lastExit": last_exit("PrefixInUse", 2)},
            checkpointUrl="s3://bucket/run",
            **fields,
        )
    )


def test_why_prints_only_a_command_with_another_prefix_if_the_prefix_is_in_use(project):
    first = prepare(
        project,
        SubmitOptions(
            "mnist", "ns", assignments=(("spec.coordinator.checkpoint.url", "s3://bucket/run"),)
        ),
    )
    job = refused_prefix(spec=first.job["spec"], metadata={"annotations": first.annotations})
    (command,) = re.findall("`(.*?)`", why(job, NOW))
    words = shlex.split(command.removeprefix("kubectl fedjob submit "))
    words.remove("--replace")
    assert words.count("--set") == 1
    assert (
        objects(*words)[1]["spec"]["coordinator"]["checkpoint"]["url"]
        == f"s3://bucket/run-{job.uid[:8]}"
    )


def test_why_does_not_resume_a_job_whose_prefix_is_in_use():
    advice = why(refused_prefix(spec=BUCKET), NOW).partition("What to do: ")[2]
    assert (
        advice
        == "Delete the job and apply it with another prefix in spec.coordinator.checkpoint.url."
    )


@pytest.mark.parametrize(
    "annotations", [{}, {ORIGIN_ANNOTATION: "{"}, {ORIGIN_ANNOTATION: '{"path": "--replace"}'}]
)
def test_why_names_the_option_although_the_folder_is_unknown(annotations):
    job = stored(
        VALID,
        FAILED,
        spec={"project": {}},
        metadata={"annotations": annotations},
        checkpointClaim="c",
    )
    assert "`kubectl fedjob submit FOLDER --continue --name mnist -n ns`" in why(snapshot(job), NOW)


@pytest.mark.parametrize(
    ("job", "rounds", "expected"),
    [
        pytest.param(stored(FAILED, checkpointClaim="c"), 20, (20, 1), id="failed"),
        pytest.param(
            stored(FAILED, spec=BUCKET, observedResumeCount=4),
            5,
            (20, 5),
            id="its rounds were raised",
        ),
        pytest.param(stored(COMPLETE, spec=BUCKET), 21, (21, 1), id="succeeded"),
        pytest.param(
            stored(COMPLETE, spec={**BUCKET, "rounds": 30}, progress=PROGRESS),
            30,
            (30, 1),
            id="the last try was refused",
        ),
    ],
)
def test_continue_keeps_the_submitted_spec_and_asks_for_more(job, rounds, expected):
    spec = continued_spec(snapshot(job), {"rounds": rounds, "seed": 1})
    assert spec == {"rounds": expected[0], "resumeCount": expected[1], "seed": 1}


@pytest.mark.parametrize(
    ("job", "said"),
    [
        (stored(VALID, spec=BUCKET), "has not ended"),
        (stored(FAILED), "ephemeral"),
        (stored(COMPLETE, spec=BUCKET), "more than 20"),
    ],
)
def test_continue_is_refused_if_the_new_files_would_not_run(job, said):
    with pytest.raises(CommandError, match=said):
        continued_spec(snapshot(job), {"rounds": 20})


def test_replace_is_refused_if_the_new_job_would_find_the_old_run():
    trained = snapshot(stored(COMPLETE, spec=BUCKET, progress=PROGRESS))
    with pytest.raises(CommandError, match=r"another prefix .* --continue"):
        check_replaceable(trained, BUCKET)
    check_replaceable(trained, {"coordinator": {"checkpoint": {"url": "s3://bucket/other"}}})
    check_replaceable(snapshot(stored(COMPLETE, progress=PROGRESS)), {})
    check_replaceable(snapshot(stored(FAILED, spec=BUCKET)), BUCKET)


class Namespace:
    """Takes the place of `Http` and `Kubectl`.

    It has a job that has failed, and the operator's model decides about new ones.
    """

    namespace = "ns"

    def __init__(self, *, has_operator=True):
        self.jobs = {
            "mnist": {
                "apiVersion": "fedcore.dev/v1alpha1",
                "kind": "FederatedJob",
                **stored(VALID, FAILED),
            }
        }
        self.started, self._has_operator = [], has_operator

    def get(self, path, **_):
        if "/federatedjobs/" not in path:
            return {}
        if (job := self.jobs.get(path.rpartition("/")[2])) is None:
            raise ApiError("not found", code=404, kind="federatedjobs")
        return job

    def run(self, verb, *arguments, stdin="", **_):
        if verb == "delete":
            del self.jobs[arguments[0].partition("/")[2]]
            return ""
        manifest = json.loads(stdin)
        if manifest["kind"] != "FederatedJob" or "--dry-run=server" in arguments:
            return stdin
        name, cluster = parse_job(manifest, "manifest").name, Cluster(manifest["spec"])
        if self._has_operator:
            Operator(cluster).settle()
        self.jobs[name] = cluster.job
        self.started += [name] if cluster.pods else []
        return json.dumps(cluster.job)


def test_replace_starts_only_the_new_job(project):
    namespace = Namespace()
    submit(namespace, namespace, prepare(project, SubmitOptions("mnist")), replace=True)
    assert (list(namespace.jobs), namespace.started) == (["mnist"], ["mnist"])


@pytest.mark.parametrize(
    ("has_operator", "said"),
    [(True, "has no profile typo"), (False, "the operator has not answered")],
)
def test_replace_keeps_the_earlier_job_unless_the_new_one_is_accepted(
    project, monkeypatch, has_operator, said
):
    monkeypatch.setattr("fedcore.jobs.kubernetes.submit._ACCEPT_SECONDS", -1)
    namespace = Namespace(has_operator=has_operator)
    before, submission = (
        dict(namespace.jobs),
        prepare(project, SubmitOptions("mnist", assignments=(("spec.profile", "typo"),))),
    )
    with pytest.raises(CommandError, match=said):
        submit(namespace, namespace, submission, replace=True)
    assert namespace.jobs == before


def test_files_can_be_ignored_but_not_the_task(project):
    plain = objects(project)
    (project / "last.ckpt").touch()
    assert objects(project) != plain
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


STUDY = REPOSITORY / "examples/heart-study"


@pytest.mark.parametrize(
    ("folder", "files"),
    [pytest.param("statistics", None, marks=pytest.mark.slow), ("network", ["task.py"])],
)
def test_a_study_goes_to_all_sites_which_get_only_the_code_that_they_run(folder, files):
    submission = prepare(
        STUDY / folder, SubmitOptions(validation_sites=("b",)), lambda _: ["d", "c", "b", "a"]
    )
    spec = parse_job(submission.job, "job").spec
    assert ([site.name for site in spec.workers.sites], spec.workers.evaluators) == (
        ["a", "c", "d", "b"],
        1,
    )
    assert (
        spec.project.for_sites
        and list(read_archive(base64.b64decode(submission.config_maps[0]["binaryData"]["archive"])))
    ) == files
    assert submission.origin.command("job", "study", "--continue").endswith(
        "--sites a,c,d --validation-sites b"
    )


@pytest.mark.parametrize(
    ("options", "find_sites", "message"),
    [
        (SubmitOptions(), None, "name them with --sites"),
        (SubmitOptions(), lambda _: [], "has no admitted sites"),
        (SubmitOptions(sites=("a", "b", "x")), lambda _: ["a", "b", "c"], "x has not joined"),
        (
            SubmitOptions(sites=("a", "b", "c"), assignments=(("spec.study.purpose", " "),)),
            None,
            "purpose",
        ),
    ],
)
def test_a_study_is_checked_before_any_site_is_asked(options, find_sites, message):
    with pytest.raises(JobError, match=message):
        prepare(STUDY / "network", options, find_sites)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "change"),
    [("network", "entrypoint=task:tusk"), ("regression", "parameters.model=tusk")],
)
def test_a_mistake_in_the_task_of_a_study_is_found_at_once(folder, change):
    assert (
        "tusk"
        in dry_run(STUDY / folder, "--sites=a,b,c", f"--set=spec.task.{change}", code=2).stderr
    )
