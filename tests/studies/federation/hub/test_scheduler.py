"""The queue, with a clock that the tests advance. They speak for the sites."""

import json
import shutil

import pytest

from fedcore.jobs.errors import JobError
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.runs.event_tail import EventTail
from fedcore.runs.summary import End, end_event
from fedcore.spec.needed_sites import OTHER_SITES_SECONDS
from fedcore.supervision.restart_backoff import STABLE_SECONDS, Record
from fedcore.supervision.supervisor import Exited
from fedcore_studies.federation.hub.file_format import FORMAT_VERSION
from fedcore_studies.federation.hub.jobs import HubJobStatus
from fedcore_studies.federation.hub.scheduler import (
    AWAY_SECONDS,
    BLOCKED_SECONDS,
    STALLED_SECONDS,
    CoordinatorProcess,
    HubRunner,
)
from fedcore_studies.federation.offers import SiteReport
from fedcore_studies.jobs.hub.backend import HubJobHandle
from fedcore_studies.jobs.study.calls import _wait
from support.local_federation import write_project
from support.messenger import Transcript
from support.waiting import eventually

pytestmark = pytest.mark.integration


class Hub:
    def __init__(self, federation):
        self.federation, self.now = federation, 0.0
        self.runner = HubRunner(federation.hub, lambda: self.now)

    def restart(self):
        self.runner.close()
        self.runner = HubRunner(self.federation.hub, lambda: self.now)
        self.runner.step()

    def submit(self, name, **spec):
        job = self.federation.add_job(
            write_project(self.federation.folder / name, spec, {"task.py": "task = None"}),
        )
        self.runner.step()
        return job

    def poll(self, sites="abc", **states):
        """Report states by the names of the jobs, and return the last site's offers."""
        uids = {job.parsed.name: job.request.uid for job in self.runner.jobs.values()}
        report = SiteReport(states={uids[name]: state for name, state in states.items()})
        for site in sites:
            self.runner.take_report(site, report)
        offers = self.runner.offers(sites[-1])
        self.runner.step()
        return {offer.name: offer for offer in offers}

    def refuse(self, site, job, *, final=True, restarts=0):
        fields = {"states": "refused", "refused": f"too few at {site}"}
        fields |= {"final": final, "restarts": restarts}
        uid = job.read_request().uid
        report = SiteReport(**{name: {uid: value} for name, value in fields.items()})
        self.runner.take_report(site, report)
        self.runner.step()

    def is_open(self, job):
        self.runner.step()
        return self.runner.jobs[job.id].is_open

    def wait_for(self, job, phase):
        eventually(lambda: self.runner.step() or job.current_status().phase == phase)


@pytest.fixture
def hub(federation):
    yield (hub := Hub(federation))
    hub.runner.close()


def test_waiting_jobs_have_no_process_and_survive_a_restart(hub):
    hub.submit("one"), hub.submit("two")
    before = hub.poll("ab", one="ready", two="declined")
    assert (before["one"].phase, before["one"].pending) == ("Queued", ("c",))
    assert before["one"].coordinator_key != before["two"].coordinator_key
    assert not any(job.process for job in hub.runner.jobs.values())
    hub.restart()
    assert hub.poll("ab") == before


def test_an_ended_job_is_offered_until_a_site_is_done_and_runs_only_if_resumed(hub, fedcore):
    job = hub.submit("one")
    assert "has not ended" in fedcore("resume", "one", code=2)
    fedcore("stop", "one")
    hub.wait_for(job, "Failed")
    assert "the organizer has stopped the job" in fedcore("watch", "one", code=130)
    assert not hub.poll("a", one="done")
    hub.restart()
    assert not hub.poll("a")
    assert hub.poll("bc", one="ready")["one"].phase == "Failed"
    fedcore("resume", "one", "--rounds", 3, "--detach")
    hub.runner.step()
    offer = hub.poll("a", one="done")["one"]
    assert (offer.phase, offer.restarts, offer.rounds) == ("Queued", 1, 3)


def test_a_job_has_its_result_before_the_hub_has_written_its_last_files(hub, fedcore):
    job = hub.submit("one")
    job.write_status(HubJobStatus(phase="Running"))
    assert fedcore("list").splitlines()[1].split()[1] == "Running"
    end = End(Phase.SUCCEEDED, EndReason.COMPLETED, "")
    EventTail(job.path).append_after(end_event(end, None).to_line())
    assert fedcore("list").splitlines()[1].split()[1] == "Succeeded"
    assert fedcore("why", "one").startswith(f"{job.id} succeeded")


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--project=one", "its sites have approved them"),
        ("--set=spec.seed=9", "different spec.seed"),
        ("--set=spec.security.tls=false", "always uses TLS"),
        ("--set=spec.workers.sites[0].name=d", "cannot change"),
        ("--set=spec.study.purpose=", "spec.study.purpose: missing"),
    ],
)
def test_a_change_that_the_hub_would_not_accept_resumes_nothing(hub, fedcore, option, message):
    job = hub.submit("one")
    job.stop()
    request = job.read_request()
    assert message in fedcore("resume", "one", option, code=2)
    assert job.read_request() == request


def test_a_damaged_or_deleted_job_does_not_affect_the_others(hub, fedcore):
    damaged, deleted, _ = map(hub.submit, ("one", "two", "three"))
    damaged.request_file.write_text("{")
    hub.restart()
    shutil.rmtree(deleted.path)
    hub.runner.step()
    assert list(hub.poll()) == ["three"]
    assert "is missing or damaged" in fedcore("list")


@pytest.mark.parametrize(
    ("state", "seconds"),
    [("declined", BLOCKED_SECONDS), ("ready", STALLED_SECONDS)],
    ids=["withdrawn", "no worker"],
)
def test_a_stuck_job_makes_way_and_gets_another_turn(hub, state, seconds):
    one, two = hub.submit("one"), hub.submit("two")
    hub.poll(one="ready", two="ready")
    hub.poll("c", one=state)
    hub.now += seconds - 1
    hub.poll()
    assert (one.read_status().phase, two.read_status().phase) == ("Running", "Queued")
    hub.now += 2
    hub.wait_for(two, "Running")
    assert hub.poll(one="ready")["one"].phase == "Queued"
    two.stop()
    hub.wait_for(one, "Running")


def test_a_coordinator_that_cannot_start_fails_its_job(hub, fedcore):
    job = hub.submit("one")
    (job.path / "job.yaml").write_text("damaged")
    hub.poll(one="ready")
    hub.wait_for(job, "Failed")
    assert "CoordinatorFailed" in fedcore("watch", code=1)


@pytest.mark.parametrize(("exit_code", "restarts"), [(1, 1), (137, 0)], ids=["full disk", "killed"])
def test_sites_are_called_back_if_an_end_could_not_be_recorded(hub, exit_code, restarts):
    """``python -m bench soak`` really fills the disk."""
    job = hub.submit("one")
    hub.poll(one="ready")
    served = hub.runner.jobs[job.id]
    # Its process still runs, so a backoff has to hold back the next one.
    served.restart_record = Record(streak=1)
    hub.runner._take_exit(served, Exited("coordinator", exit_code))
    hub.runner.step()
    hub.restart()
    offer = hub.poll()["one"]
    assert (offer.phase, offer.restarts) == ("Running", restarts)


def test_a_restored_hub_ends_a_job_that_its_sites_have_finished(hub, fedcore):
    """study-restored-hub-waits-for-ever."""
    job = hub.submit("one")
    hub.poll("a", one="done")
    hub.wait_for(job, "Failed")
    assert "already ended at a, so this hub was probably restored" in fedcore("why", "one")

    # Right after a resume, the same report may just be out of date.
    fedcore("resume", "one", "--detach")
    eventually(lambda: hub.runner.step() or job.read_status().continuations)
    hub.poll("a", one="done")
    assert hub.runner.jobs[job.id].is_open
    hub.now += AWAY_SECONDS
    hub.poll("a", one="done")
    hub.wait_for(job, "Failed")


@pytest.mark.parametrize(
    ("exit_code", "lifetimes", "backoffs"),
    [
        pytest.param(137, [1, 1, 1], [0, 1, 2], id="a crash loop"),
        pytest.param(137, [1, 1, STABLE_SECONDS], [0, 1, 0], id="a stable attempt resets it"),
        pytest.param(143, [1, 1, 1, 1], [0, 0, 0, 4], id="terminated again and again"),
    ],
)
def test_coordinators_restart_with_backoff(hub, exit_code, lifetimes, backoffs):
    job = hub.runner.jobs[hub.submit("one").id]
    unit_seconds = job.parsed.spec.failure_policy.restart_backoff_seconds
    for lifetime, backoff in zip(lifetimes, backoffs, strict=True):
        job.process = CoordinatorProcess(EventTail(job.folder.path), {}, hub.now, hub.now, hub.now)
        hub.now += lifetime
        hub.runner._take_exit(job, Exited("coordinator", exit_code))
        assert job.not_before == hub.now + backoff * unit_seconds
    assert job.is_open


def test_a_refused_job_ends_with_every_reason_and_can_be_resumed(hub, fedcore, capsys):
    """study-refused-job-keeps-waiting."""
    job = hub.submit("one")
    hub.refuse("a", job)
    hub.poll("b", one="ready")
    assert hub.is_open(job)
    hub.refuse("c", job)
    hub.wait_for(job, "Failed")
    hub.poll(one="done")
    reasons = [f"{site} refuses the job: too few at {site}" for site in "ac"]
    output = fedcore("watch", "one", code=1)
    assert all(text in output for text in ["SiteRefused", *reasons])
    blockers = HubJobHandle(job.path, Transcript()).blockers()
    assert [blocker.sentence for blocker in blockers if blocker.is_refusal] == reasons
    with pytest.raises(JobError, match=reasons[0]):
        _wait(HubJobHandle(job.path, Transcript()), "abc")
    assert capsys.readouterr().err.count("each time its data has stopped 5 jobs") == 1

    # A site that was away repeats its old answer, however late it returns.
    fedcore("resume", "one", "--detach")
    eventually(lambda: hub.runner.step() or job.read_status().continuations)
    for _ in range(2):
        hub.now += OTHER_SITES_SECONDS
        hub.poll("bc", one="ready")
        hub.refuse("a", job)
        assert hub.is_open(job)
    hub.refuse("a", job, restarts=1)
    hub.wait_for(job, "Failed")


@pytest.mark.parametrize(
    ("percent", "final", "ends"),
    [
        pytest.param(100, True, True, id="the others never answer"),
        pytest.param(100, False, False, id="the site may change its policy"),
        pytest.param(60, True, False, id="the job can do without the site"),
    ],
)
def test_only_a_final_refusal_of_a_needed_site_ends_a_job(hub, percent, final, ends):
    plain = {"secureAggregation": {"mode": "off"}}
    job = hub.submit("one", security=plain, quorum={"percent": percent})
    hub.refuse("a", job, final=final)
    hub.now += OTHER_SITES_SECONDS
    assert hub.is_open(job) != ends


def make_newer(path):
    content = json.loads(path.read_text())
    assert content["format"] == FORMAT_VERSION
    path.write_text(json.dumps(content | {"format": 99, "phase": "New"}))
    return path.read_text()


@pytest.mark.parametrize("name", ["request.json", "status.json"])
def test_a_job_in_a_newer_format_is_named_and_left_alone(hub, fedcore, name):
    newer, _ = map(hub.submit, ("one", "two"))
    hub.poll("a", one="ready")
    content = make_newer(newer.path / name)
    hub.restart()
    assert list(hub.poll()) == ["two"]
    assert f"{name} has format 99" in fedcore("list")
    assert f"{name} has format 99" in fedcore("why", "one", code=2)
    assert (newer.path / name).read_text() == content


@pytest.mark.parametrize("command", ["hub serve", "revoke a", "sites"])
def test_a_hub_in_a_newer_format_is_refused(federation, fedcore, command):
    content = make_newer(federation.hub.record)
    assert "hub.json has format 99" in fedcore(*command.split(), code=2)
    assert federation.hub.record.read_text() == content
