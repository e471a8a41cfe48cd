"""Submit, stop and resume a job before the operator's model.

tests/e2e/test_process.py adds the rules of a real API server.
"""

import copy
import json
import os
import sys
from contextlib import nullcontext

import pytest

import fedcore
from fedcore.cli.init import init
from fedcore.cli.job_output import print_detached
from fedcore.jobs.errors import JobError
from fedcore.jobs.follow import final_message, stop_job
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.kubernetes.backend import KubernetesBackend
from fedcore.jobs.kubernetes.errors import ApiError
from fedcore.jobs.kubernetes.kubectl import Target
from fedcore.jobs.places import Place
from fedcore.reporting.views.explanations import paragraphs
from support.cluster_model import START, Cluster, Operator
from support.messenger import Transcript

REFUSED = ("spec.workers.template.spec.hostname", "mine")


class Namespace:
    """Takes the place of `Kubectl` and its `Http`. The operator reconciles before each read."""

    namespace = "ns"
    context = "test"
    target = Target()

    def __init__(self):
        self.http = self
        self.cluster = None
        self.config_maps = {}

    def get(self, path, **_):
        if self.cluster is None:
            raise ApiError("not found", code=404)
        Operator(self.cluster).settle()
        return copy.deepcopy(self.cluster.job)

    def items(self, path, **_):
        return list(self.cluster.pods.values()) if path.endswith("/pods") else []

    def delete_job(self, name):
        self.cluster = None

    def run(self, verb, *arguments, stdin="", **_):
        if "--dry-run=server" in arguments:
            return "{}"
        if verb == "get":
            return json.dumps(self.config_maps[arguments[0].removeprefix("configmap/")])
        if stdin:
            spec = json.loads(stdin)[-1]["value"]
        else:
            spec = self.cluster.job["spec"] | {"suspend": True}
        self.cluster.edit(lambda stored: (stored.clear(), stored.update(spec)))
        return json.dumps(self.cluster.job)

    def create(self, manifest, *, dry_run=False):
        if dry_run:
            return "{}"
        if manifest["kind"] == "ConfigMap":
            self.config_maps[manifest["metadata"]["name"]] = manifest
            return "{}"
        if self.cluster is not None:
            raise JobError("(AlreadyExists)")
        self.cluster = Cluster(manifest["spec"])
        return json.dumps(self.cluster.job)

    def fail(self):
        """End the job with a coordinator that cannot be restarted."""
        self.cluster.start_all()
        self.cluster.exit_pod(self.cluster.pods_of("coordinator")[0], 2)
        Operator(self.cluster).settle()
        assert self.cluster.status.phase == "Failed"
        for pod in self.cluster.pods_of("worker"):
            self.cluster.remove_pod(pod)


@pytest.fixture
def namespace(monkeypatch):
    # The model answers at once or never.
    for limit in ("resume._STOP_SECONDS", "resume._ANSWER_SECONDS", "submit._ACCEPT_SECONDS"):
        monkeypatch.setattr(f"fedcore.jobs.kubernetes.{limit}", 0)
    return Namespace()


@pytest.fixture
def notes():
    return Transcript()


@pytest.fixture
def submit(namespace, notes, tmp_path):
    init("mnist", tmp_path, "numpy")
    os.utime(tmp_path / "mnist/job.yaml", (0, 0))
    backend = KubernetesBackend(Target(), notes)
    backend.kubectl = namespace

    def submit(*assignments):
        return backend.submit(RunRequest(tmp_path / "mnist", assignments))

    return submit


def test_a_refused_job_is_deleted_and_an_earlier_one_is_not(submit, namespace):
    with pytest.raises(JobError, match=r"so it was deleted: .*hostname"):
        submit(REFUSED)
    assert namespace.cluster is None
    submit()
    with pytest.raises(JobError, match="`fedcore resume mnist --project FOLDER") as raised:
        submit(("spec.rounds", "7"))
    assert "`kubectl delete federatedjob mnist -n ns`" in str(raised.value)
    assert "on the command line, `--set metadata.name=NAME`" in str(raised.value)
    assert namespace.cluster.job["spec"]["rounds"] != 7


def test_a_stopped_job_is_resumed_with_changes(submit, namespace):
    job = submit()
    with pytest.raises(JobError, match="has not ended and is not suspended"):
        job.resume()
    assert "`fedcore resume mnist --on kubernetes -n ns` continues it" in stop_job(job)
    assert (job.summary().reason, namespace.cluster.pods) == ("Interrupted", {})
    assert list(job.events(follow=True))[-1] is None
    job.resume(assignments=[("spec.workers.image", "mine:2"), ("spec.rounds", "9")])
    assert (job.summary().phase, job.summary().rounds_target) == ("Running", 9)
    assert job.definition().spec.workers.image == "mine:2"
    assert namespace.cluster.pods


@pytest.mark.parametrize("how", ["stopped", "failed"])
def test_a_refused_change_is_undone_and_starts_no_pod(submit, namespace, how):
    job = submit()
    if how == "stopped":
        job.stop()
    else:
        namespace.fail()
    before = copy.deepcopy(namespace.cluster.job["spec"])
    attempt = namespace.cluster.status.coordinator.attempt
    with pytest.raises(JobError, match=r"does not continue .*hostname"):
        job.resume(assignments=[REFUSED])
    assert job.summary().phase != "Running"
    assert namespace.cluster.job["spec"] == before
    assert namespace.cluster.status.coordinator.attempt == attempt
    job.resume()
    assert job.summary().phase == "Running"


def test_an_ephemeral_job_is_stopped_only_after_a_question_and_not_resumed(
    submit, namespace, notes
):
    job = submit(("spec.coordinator.checkpoint.ephemeral", "true"))
    notes.confirm = lambda _: False
    with pytest.raises(JobError, match="was not changed"):
        job.stop()
    assert notes[-1].startswith("warning: it has no checkpoint volume")
    assert namespace.cluster.pods
    notes.confirm = lambda _: True
    assert "It cannot be resumed" in stop_job(job)
    assert "fedcore resume" not in final_message(job, job.summary())
    explanation = paragraphs(job.explain())
    assert "to start over, delete the job" in explanation
    assert "fedcore resume" not in explanation
    with pytest.raises(JobError, match="cannot be resumed: it has no checkpoint volume"):
        job.resume()
    assert namespace.cluster.job["spec"]["suspend"]


def test_new_files_keep_the_stored_job(submit, namespace, notes, tmp_path):
    job = submit(("spec.rounds", "7"))
    first = job.definition().spec.project.sha256
    namespace.fail()
    job.stop()
    assert not namespace.cluster.job["spec"].get("suspend"), "it had ended"
    with (tmp_path / "mnist/task.py").open("a") as file:
        file.write("fixed = True\n")
    job.resume(project=tmp_path / "mnist")
    spec = job.definition().spec
    assert (spec.rounds, spec.resume_count) == (7, 1)
    assert spec.project.sha256 != first
    assert set(namespace.config_maps) > set(spec.project.config_maps)
    assert not any("not read again" in note for note in notes)

    job.stop()
    os.utime(tmp_path / "mnist/job.yaml", (0, START.timestamp() + 1))
    job.resume(project=tmp_path / "mnist")
    assert any("job.yaml has changed, but is not read again" in note for note in notes)


@pytest.mark.parametrize(
    ("assignment", "words"),
    [
        (("spec.rounds", "0"), "--set spec.rounds: 0 is out of range"),
        (("spec.round", "9"), "unknown field"),
        (("metadata.name", "other"), "only fields below spec"),
        (("spec.project.sha256", "0"), "cannot change spec.project"),
    ],
)
def test_an_invalid_change_does_not_reach_the_cluster(submit, namespace, assignment, words):
    job = submit()
    with pytest.raises(JobError, match=words):
        job.resume(assignments=[assignment])
    assert namespace.cluster.job["metadata"]["generation"] == 1


def test_a_task_from_a_script_is_corrected(namespace, notes, tmp_path, monkeypatch):
    backend = KubernetesBackend(Target(), notes)
    backend.kubectl = namespace
    monkeypatch.setattr(Place, "connect", lambda *_: nullcontext(backend))
    monkeypatch.chdir(tmp_path)

    def define(value):
        script = tmp_path / f"script{value}.py"
        script.write_text(f"def mnist(context):\n    return {value}\n")
        main = type(sys)("__main__")
        main.__file__ = str(script)
        monkeypatch.setitem(sys.modules, "__main__", main)
        exec(compile(script.read_text(), script, "exec"), vars(main))
        return main.mnist

    run = fedcore.run(define(1), report=False, on="kubernetes", wait=False)
    first = namespace.cluster.job["spec"]["project"]["sha256"]
    namespace.fail()
    with pytest.raises(fedcore.RunError, match=r"lack notebook_task:mnist.*resume\(task="):
        run.resume(project=tmp_path, wait=False)
    run.resume(task=define(2), wait=False)
    assert run.summary["phase"] == "Running"
    assert namespace.cluster.job["spec"]["project"]["sha256"] != first
    assert notes[-2] == "shipping 1 file: notebook_task.py"
    monkeypatch.setattr(backend, "jobs", lambda: [backend.find("mnist")] * 2)
    lines = repr(fedcore.list_runs("kubernetes")).splitlines()
    assert [line.split()[0] for line in lines] == ["mnist", "mnist"]


def test_a_detached_job_that_waits_is_not_called_running(submit, capsys):
    print_detached(submit())
    assert "Running" not in capsys.readouterr().err


def test_a_run_directory_is_not_shipped(submit, namespace, tmp_path):
    job = submit()
    namespace.fail()
    for name in "events.jsonl", "model.safetensors":
        (tmp_path / name).touch()
    with pytest.raises(JobError, match="is a run directory"):
        job.resume(project=tmp_path)


def test_a_key_may_contain_dots(submit, namespace):
    job = submit()
    job.stop()
    field = 'spec.workers.template.spec.nodeSelector["kubernetes.io/hostname"]'
    job.resume(assignments=[(field, "node-2")])
    pod = namespace.cluster.job["spec"]["workers"]["template"]["spec"]
    assert pod["nodeSelector"] == {"kubernetes.io/hostname": "node-2"}


def test_refusals_of_the_api_server_name_the_command_that_helps(submit, namespace):
    def refuse(*_, **__):
        raise JobError(refusal)

    job = submit()
    namespace.run = namespace.create = refuse
    refusal = 'The FederatedJob "mnist" is invalid: spec.workers.image is immutable'
    with pytest.raises(JobError, match="only after `fedcore stop mnist"):
        job.resume(assignments=[("spec.workers.image", "mine:2")])
    refusal = '(NotFound): error when creating "STDIN": namespaces "ns" not found'
    with pytest.raises(JobError, match="`kubectl create namespace ns`"):
        submit()
