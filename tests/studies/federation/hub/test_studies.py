"""A study's request, from `Study.wait_for_approval` to the hub. The tests speak for the sites."""

import shutil
import time
from pathlib import Path

import pytest

from fedcore import RunError
from fedcore.spec import StudySpec
from fedcore.spec.loading import load_settings
from fedcore_studies import Study
from fedcore_studies.federation.hub.directory import HubDirectory
from fedcore_studies.federation.hub.jobs import list_jobs
from fedcore_studies.federation.hub.page import HubPage
from fedcore_studies.federation.hub.scheduler import HubRunner
from fedcore_studies.federation.hub.studies import HubStudy
from fedcore_studies.federation.offers import SiteReport, StudyRequest
from support.local_federation import write_project

STUDY = """
purpose: Testing
contact: Study office
codebook: {variables: {ill: {}, age: {}}}
terms:
  name: heart
  dataset: default
  sites: [a, b]
  validationSites: [c, d]
  secureAggregation: false
  resultsBySite: true
  kinds: [code]
  jobs: 5
  until: 2999-01-01
"""
FILE = Path("session/study.yaml")
READY = {"states": "ready", "jobs_left": 5}


class Hub:
    def __init__(self, federation):
        self.runner = HubRunner(federation.hub, lambda: 0.0)
        self.folder = HubStudy(federation.hub, "heart")
        self.script = []
        """What happens in each pause of the organizer's wait."""

    def ask(self, text=STUDY):
        FILE.write_text(text)
        return self.folder.request(load_settings(FILE, StudySpec))

    def requests(self, site):
        self.runner.step()
        return [offer for offer in self.runner.offers(site) if isinstance(offer, StudyRequest)]

    def answer(self, sites, uid=None, **fields):
        self.runner.step()
        uid = uid or self.folder.read_request().uid
        report = SiteReport(**{name: {uid: value} for name, value in fields.items()})
        for site in sites:
            self.runner.take_report(site, report)
        self.runner.step()

    def pause(self):
        self.script.pop(0)()

    def wait(self, *script):
        self.script = list(script)
        Study(FILE, on="hub").wait_for_approval()
        assert not self.script, "it has returned early"


@pytest.fixture
def hub(federation, fedcore, monkeypatch):
    hub = Hub(federation)
    FILE.parent.mkdir()
    FILE.write_text(STUDY)
    monkeypatch.setattr(HubDirectory, "read_server", lambda _: hub.runner.state)
    monkeypatch.setattr("fedcore_studies.jobs.study.approval._pause", hub.pause)
    yield hub
    hub.runner.close()


def test_the_organizer_sees_each_cause_and_the_jobs_that_remain(hub, federation, fedcore, capsys):
    hub.wait(
        lambda: hub.answer("a", states="waiting", refused="age is missing", notes="On\nMonday"),
        lambda: hub.answer("b", states="paused", refused="the disk is full"),
        lambda: hub.answer("c", states="declined", notes="<script>"),
        lambda: hub.answer("a", **READY),
        lambda: hub.answer("b", states="ready", jobs_left=1),
    )
    lines = capsys.readouterr().err.splitlines()
    assert [line for line in lines if "=" not in line] == [  # without the hub's log
        "a is not connected",
        "b is not connected",
        "c (validation) is not connected",
        "d (validation) is not a member of the federation",
        'a is pending: age is missing. a says: "On Monday"',
        "b is paused: the disk is full",
        'c (validation) has declined. c says: "<script>"',
        "a is ready (5 jobs left)",
        "b is ready (1 job left)",
        "The study is approved at 2 sites, and the data fits the codebook. "
        "It has 1 of 5 jobs left.",
    ]
    assert not list_jobs(federation.hub.jobs)
    assert "study heart: b is ready (1 job left)" in fedcore("sites")
    page = HubPage(hub.runner)._render([], hub.runner.state)
    assert "<b>b</b> is ready (1 job left)" in page
    assert "has declined<q>&lt;script&gt;" in page


def test_every_site_that_says_no_is_named(hub):
    hub.ask()
    hub.answer("b")
    hub.answer("a", states="declined", notes="Not now")
    with pytest.raises(RunError) as raised:
        hub.wait(lambda: hub.answer("b", states="refused", refused="it is too costly"))
    assert str(raised.value).splitlines()[:2] == [
        'a has declined. a says: "Not now"',
        "b refuses the study: it is too costly",
    ]


def test_a_notebook_runs_again_while_the_hub_is_off(hub, monkeypatch):
    hub.ask()
    hub.answer("ab", **READY)
    monkeypatch.setattr(HubDirectory, "read_server", lambda _: None)
    hub.wait()


def test_an_amendment_needs_new_answers(hub):
    old = hub.ask()
    hub.answer("ab", **READY)
    FILE.write_text(STUDY.replace("jobs: 5", "jobs: 6"))
    hub.wait(lambda: hub.answer("ab", old, **READY), lambda: hub.answer("ab", **READY))


def test_an_amendment_by_someone_else_ends_the_wait(hub):
    with pytest.raises(RunError, match="has amended the study"):
        hub.wait(lambda: hub.ask(STUDY.replace("Testing", "More")))


def test_a_request_goes_to_its_sites_until_it_expires_or_is_deleted(hub, monkeypatch):
    hub.ask(STUDY.replace("[a, b]", "[a]"))
    assert [len(hub.requests(site)) for site in "abc"] == [1, 0, 1]
    end = hub.folder.read_request().terms.ends_at
    with monkeypatch.context() as later:
        later.setattr(time, "time", lambda: end)
        assert not hub.requests("a")
    shutil.rmtree(hub.folder.path)
    assert not hub.requests("a")


def test_a_job_amends_an_existing_request(hub, federation, fedcore):
    def submit(name, purpose):
        study = load_settings(FILE, StudySpec).model_dump(mode="json", by_alias=True)
        spec = {
            "study": study | {"purpose": purpose},
            "task": {"entrypoint": "task:task", "dataset": "default"},
            "security": {"secureAggregation": {"mode": "off"}},
        }
        return federation.add_job(write_project(Path(name), spec, {"task.py": "task = None"}))

    first = submit("first", "Earlier")
    assert not hub.folder.path.exists()
    uid = hub.ask()
    submit("second", "Testing")
    assert hub.folder.read_request().uid == uid
    submit("third", "Amended")
    [request] = hub.requests("a")
    assert request.study.purpose == "Amended"
    assert request.uid != uid

    with pytest.MonkeyPatch.context() as hub_is_off:
        hub_is_off.setattr(HubDirectory, "read_server", lambda _: None)
        first.stop()
        fedcore("resume", "first", "--detach")
    assert hub.folder.read_request().uid == request.uid


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("purpose: Testing", "", "study.purpose: missing"),
        ("2999", "2001", "the study ended on 2001-01-01"),
        ("[a, b]", "[a, x]", "the federation lacks x"),
        ("age: {}}", "age: {}}, include: [height > 1]", "height"),
    ],
)
def test_an_unusable_study_is_not_offered(hub, old, new, message):
    FILE.write_text(STUDY.replace(old, new))
    with pytest.raises(RunError, match=message):
        hub.wait()
    assert not hub.folder.path.exists()


@pytest.mark.parametrize(("content", "problem"), [("{", "damaged"), ('{"format": 2}', "format 2")])
def test_an_unreadable_request_is_named_and_affects_no_other(hub, fedcore, content, problem):
    hub.ask()
    other = hub.folder.path.with_name("bone")
    other.mkdir()
    (other / "request.json").write_text(content)
    assert [request.name for request in hub.requests("a")] == ["heart"]
    assert problem in fedcore("sites")
