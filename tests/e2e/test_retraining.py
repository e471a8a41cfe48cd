"""examples/retraining, set up as docs/guides/retraining.md says, over several weeks."""

import pytest

from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.places import REPOSITORY
from tests.e2e.fedjob import Fedjob
from tests.e2e.jobs import Job

pytestmark = [pytest.mark.e2e, pytest.mark.long]

EXAMPLE = REPOSITORY / "examples/retraining"
TASK = """\
import numpy as np
from fedcore.tasks import Trained

class Count:
    def __init__(self, context):
        pass
    def samples(self):
        return 10
    def initial_weights(self, seed):
        return {{"w": np.zeros(1, np.float32)}}
    def train(self, weights, work):
        print("starts from", int(weights["w"][0]), flush=True)
        {step}
        return Trained({{"w": weights["w"] + 1}}, 10)
"""
FAILS = "raise KeyError('no data this week')"


class Schedule:
    """The example's CronJob, with a task whose model counts the rounds of its whole lineage."""

    def __init__(self, cluster, namespace, folder):
        self.place = Job(cluster, namespace, "")
        self.fedjob = Fedjob.installed(cluster, namespace, folder)
        self.project = folder / "weekly"
        self.project.mkdir()
        text = (EXAMPLE / "job.yaml").read_text()
        text = text.replace("fedcore.tasks.mnist:numpy_task", "task:Count")
        text = text.replace("rounds: 3", "rounds: 1")
        text = text.replace("replicas: 2", "replicas: 1, maxRestartsPerWorker: 0")
        # What the guide has its reader add to free the storage of older jobs.
        text += "  coordinator: {checkpoint: {whenDeleted: Delete}}\n"
        (self.project / "job.yaml").write_text(text)
        self.triggers = 0

    def write_task(self, step):
        (self.project / "task.py").write_text(TASK.format(step=step))
        arguments = (f"--from-file={self.project}", "--dry-run=client", "--output=yaml")
        manifest = self.place.kubectl("create", "configmap", "weekly-project", *arguments)
        self.apply(manifest)

    def apply(self, text):
        namespace = f"--namespace={self.place.namespace}"
        self.place.cluster.kubectl("apply", "--filename=-", namespace, stdin=text)

    def names(self, kind="fj"):
        """Return the names of the jobs, or of the jobs that have objects of a kind."""
        items = [item["metadata"] for item in self.place.get(kind)["items"]]
        return {item.get("labels", {}).get("fedcore.dev/job", item["name"]) for item in items}

    def trigger(self):
        """Run the CronJob once, and return whether it has succeeded, and its log."""
        self.triggers += 1
        name = f"trigger-{self.triggers}"
        self.place.kubectl("create", "job", name, "--from=cronjob/weekly")

        def outcome():
            status = self.place.get("job", name)["status"]
            return status.get("succeeded"), status.get("failed")

        eventually(lambda: any(outcome()), f"the end of {name}")
        return bool(outcome()[0]), self.place.kubectl("logs", f"job/{name}")

    def week(self, step="pass"):
        """Let the CronJob submit a job, and return it."""
        self.write_task(step)
        before = self.names()
        has_succeeded, log = self.trigger()
        assert has_succeeded == (step == "pass"), log
        assert self.names() - before, log
        [name] = self.names() - before
        return Job(self.place.cluster, self.place.namespace, name)


def start_of(job):
    """Return the job from which one has started, and the value of the model that it trained."""
    log = job.kubectl(
        "logs", f"--selector=fedcore.dev/job={job.name},fedcore.dev/role=worker", "--tail=-1"
    )
    [line] = [line for line in log.splitlines() if line.startswith("starts from")]
    return job.status().started_from.job, int(line.split()[-1])


def test_each_week_starts_from_the_last_success_and_older_jobs_go(
    cluster, operator, coordinator_image, tmp_path
):
    with cluster.namespace() as namespace:
        schedule = Schedule(cluster, namespace, tmp_path)
        schedule.write_task("pass")
        manifests = (EXAMPLE / "cronjob.yaml").read_text()
        schedule.apply(manifests.replace("fedcore-coordinator:0.1.0", coordinator_image))
        schedule.place.kubectl("patch", "cronjob", "weekly", '--patch={"spec": {"suspend": true}}')

        # Without a first model, the job is refused and leaves nothing behind.
        has_succeeded, log = schedule.trigger()
        assert (has_succeeded, schedule.names()) == (False, set()), log
        assert "is named weekly-*" in log

        # The first job is submitted by hand. Until it has ended, the CronJob submits none.
        arguments = (str(schedule.project), "--detach", "--set=spec.suspend=true")
        first = Job(cluster, namespace, schedule.fedjob("submit", *arguments).strip())
        has_succeeded, log = schedule.trigger()
        assert (has_succeeded, schedule.names()) == (False, {first.name}), log
        assert f"job {first.name} has not ended" in log
        first.patch({"suspend": False})
        wait = ("wait", "--for=jsonpath={.status.completionTime}", f"--timeout={HANG_SECONDS}s")
        first.kubectl(*wait, f"fj/{first.name}")

        second = schedule.week()
        assert start_of(second) == (first.name, 1)
        third = schedule.week(FAILS)
        assert start_of(third) == (second.name, 2)
        third.kubectl(*wait, f"fj/{third.name}")
        fourth = schedule.week(FAILS)
        assert start_of(fourth) == (second.name, 2)
        assert schedule.names() == {second.name, third.name, fourth.name}

        # The last success is no longer among the two newest jobs, but stays.
        fifth = schedule.week()
        assert start_of(fifth) == (second.name, 2)
        assert schedule.names() == {second.name, third.name, fourth.name, fifth.name}

        sixth = schedule.week()
        assert start_of(sixth) == (fifth.name, 3)
        kept = {fourth.name, fifth.name, sixth.name}
        assert schedule.names() == kept
        eventually(lambda: schedule.names("pvc") == kept, "the older claims to go")

        # The command of docs/guides/storage.md frees the volumes of a job that is kept.
        fourth.kubectl("delete", "pods,pvc", f"--selector=fedcore.dev/job={fourth.name}")
        assert schedule.names("pvc") == {fifth.name, sixth.name}
