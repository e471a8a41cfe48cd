"""Jobs with a real hub and real sites, over TLS.

``python -m bench federation`` adds random kills.
"""

import json
from contextlib import closing
from pathlib import Path
from unittest.mock import patch
from urllib.request import ProxyHandler, build_opener

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from fedcore import RunError
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.version import build_version
from fedcore_studies import Study
from fedcore_studies.federation.hub.jobs import list_jobs
from support.federation import WarmFederation
from support.links import BreakingLink
from support.local_federation import HUB, STEWARD, LocalFederation, write_project
from support.waiting import eventually

PLAIN = {"security": {"secureAggregation": {"mode": "off"}}}
STUDY = """
purpose: Try a session.
contact: Study office
codebook: {variables: {age: {}, ill: {}}}
terms:
  {name: ages, dataset: default, sites: [a, b, c], kinds: [regression], jobs: 9, until: 2999-01-01}
"""
TASK = """
import json
from pathlib import Path
import numpy as np
from fedcore.tasks import Evaluated, Trained

STEP = np.array(json.loads(Path(__file__).with_name("schema.json").read_text()), "f4")

class task:
    def __init__(self, context): self.index = context.index
    def samples(self): return 100
    def eval_samples(self): return 100
    def initial_weights(self, seed): return {"w": np.zeros(2, "f4")}
    def train(self, weights, work): return Trained({"w": weights["w"] + STEP}, 100)
    def evaluate(self, weights): return Evaluated(100, {"accuracy": 0.75})
"""


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    with closing(
        WarmFederation(tmp_path_factory.mktemp("federation"), ("a", "b", "c"))
    ) as federation:
        federation.turn_off_sandbox()
        federation.start_all()
        yield federation


@pytest.fixture
def submit(federation, fedcore):
    def submit(name, spec, *words, task=TASK):
        write_project(Path(name), spec, {"task.py": task, "schema.json": "[1, 0]"})
        fedcore("run", "--on=hub", name, "--detach", *words)
        return list_jobs(federation.hub.jobs)[-1]

    return submit


def approve(federation, job, sites="abc", **choices):
    for site in sites:
        eventually(lambda site=site: federation.approve(site, job, **choices))


def delivered(federation, site, job):
    eventually(lambda: federation.delivered(site, job))
    return federation.delivered(site, job)


def model(folder):
    return load_file(folder / "model.safetensors")["w"].tolist()


def browse(federation, path):
    return build_opener(ProxyHandler({})).open(federation.hub.read_server().page + path)


@pytest.mark.integration
def test_a_job_waits_for_all_sites_and_ends_with_a_report(federation, fedcore, submit):
    """study-hub-writes-no-report, study-validation-site-is-skipped,
    study-invited-sites-reveal-nothing, study-sites-with-different-schemas, and
    study-second-job-with-the-same-partners.
    """
    job = submit("network", PLAIN, "--validation-sites", "c")
    for older in "network", "b":
        Path(older, "schema.json").write_text("[0, 1]")
    approve(federation, job, "a")
    approve(federation, job, "b", metrics=False)
    told = (
        "is queued",
        'b says: "This site will not share loss, accuracy',
        "c (validation) is pending: it is waiting for approval",
        "Waiting for c.",
    )
    eventually(lambda: all(map(fedcore("why", "network").__contains__, told)))
    approve(federation, job, "c")
    said = fedcore("watch", "network")
    assert all(words in said for words in ("Succeeded", "test_accuracy 0.750", "will not share")), (
        said
    )
    assert json.loads((job.path / "summary.json").read_text())["validation_sites"] == ["c"]
    assert [
        model(folder)
        for folder in (job.path, *(delivered(federation, site, job) for site in "abc"))
    ] == [[1, 0]] * 4
    with browse(federation, f"jobs/{job.id}/") as page:
        assert page.read() == (job.path / "report.html").read_bytes()

    events = (job.path / "events.jsonl").read_bytes()
    federation.kill(HUB)
    (job.path / "status.json").unlink()
    second = submit("network", PLAIN, "--validation-sites", "c")
    federation.start(HUB)
    eventually(lambda: federation.record("a", second) and job.read_status().has_ended)
    assert (job.path / "events.jsonl").read_bytes() == events
    assert "Succeeded" in fedcore("report", job.id)
    assert f"Stopped {second.id}" in fedcore("stop", "network")


@pytest.mark.integration
def test_a_session_asks_each_site_once_and_everyone_gets_the_results(federation, fedcore, capsys):
    """study-site-gets-no-regression-table, with secure aggregation."""
    file = Path("session/study.yaml")
    file.parent.mkdir()
    file.write_text(STUDY)
    study = Study(file, on="hub")
    earlier = len(list_jobs(federation.hub.jobs))

    def jobs():
        return list_jobs(federation.hub.jobs)[earlier:]

    # The user interrupts the wait as soon as it says something, and later calls again.
    with (
        patch.object(TerminalMessenger, "say", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        study.wait_for_approval()
    for steward in map(federation.steward, "abc"):
        eventually(steward.store.database.exists)
        eventually(steward.store.read_requests)
        [request] = steward.store.read_requests()
        steward.approve(request.id, request.version, STEWARD)
    study.wait_for_approval()
    assert "9 of 9 jobs left" in capsys.readouterr().err
    assert not jobs()

    fit = study.glm("age ~ ill")
    assert fit.nobs == 360
    assert "study ages: a is ready (8 jobs left)" in fedcore("sites")
    job = jobs()[-1]
    assert job.read_request().project is None
    assert job.read_request().parse().spec.masking is not None
    assert "Intercept" in fedcore("watch", job.id)
    versions = study.report().read_text().partition("Versions at the sites")[2]
    assert versions.partition("</table>")[0].count(build_version()) == 3
    table = "results/coefficients.csv"
    for site in "abc":
        received = delivered(federation, site, job) / table
        assert received.read_text() == (job.path / table).read_text()

    # The result is stored until a site refreshes its data.
    assert Study(file, on="hub").glm("age ~ ill").run_dir == fit.run_dir
    federation.steward("a").manage(federation.record("a", job).study_id, "refreshed", STEWARD)
    eventually(lambda: not federation.hub.read_server().data["a"]["ages"])
    assert study.glm("age ~ ill").run_dir != fit.run_dir

    with pytest.raises(RunError, match="refuses the job: ") as raised:
        study.glm("ill ~ age", subset="age < 31")
    assert all(f"{site} refuses the job: " in str(raised.value) for site in "abc")
    assert jobs()[-1].current_status().has_ended

    # The sites refuse it again, and the hub ends it by itself.
    assert "SiteRefused" in fedcore("resume", jobs()[-1].id, code=1)


@pytest.mark.long
def test_a_large_upload_passes_the_hub_over_a_link_that_keeps_breaking(tmp_path):
    with closing(LocalFederation(tmp_path, ["a"])) as own:
        port, policy = int(own.invitation.address.rpartition(":")[2]), tmp_path / "a/site.yaml"
        files = {"task.py": TASK.replace("zeros(2,", "zeros(25_000_000,"), "schema.json": "1"}
        job = own.add_job(write_project(tmp_path / "large", PLAIN, files))
        own.start(HUB)
        eventually(own.hub.read_server)
        with closing(BreakingLink(port, 30e6)) as link:
            policy.write_text(
                policy.read_text().replace(f"127.0.0.1:{port}", f"127.0.0.1:{link.port}")
            )
            own.start("a")
            approve(own, job, "a")
            assert (load_file(delivered(own, "a", job) / "model.safetensors")["w"] == 1).all()
            own.close()
    assert link.breaks >= 6


def held(file, index, number):
    """Return a task whose worker waits in a round for as long as a file exists.

    It creates FILE.reached.
    """
    file.touch()
    return f"""{TASK}
    def train(self, weights, work):
        import time
        while self.index == {index} and weights["w"][0] == {number - 1} and Path({str(file)!r}).exists():
            Path({str(file.with_suffix(".reached"))!r}).touch()
            time.sleep(0.1)
        return Trained({{"w": weights["w"] + STEP}}, 100)
"""  # noqa: E501


@pytest.mark.long
def test_a_job_is_stopped_resumed_and_given_more_rounds(federation, fedcore, submit, tmp_path):
    save_file({"w": np.array([0, 5], "f4")}, start := tmp_path / "start.safetensors")
    job = submit(
        "again",
        {"rounds": 4},
        "--set",
        f"spec.task.initialWeights={start}",
        task=held(tmp_path / "hold", 2, 4),
    )
    approve(federation, job)
    eventually((tmp_path / "hold.reached").exists)
    assert "is running" in fedcore("why", "again")
    fedcore("stop", "again")
    (tmp_path / "hold").unlink()
    for site in "abc":
        delivered(federation, site, job)
        assert federation.steward(site).job("again").why == "the job has ended: Interrupted"
    federation.steward("a").tell("again", STEWARD, "Our disk was full.")
    eventually(lambda: 'a says: "Our disk was full."' in fedcore("why", "again"))
    assert "4 rounds" in fedcore("resume", "again")
    assert "resume it with more rounds" in fedcore("resume", "again", code=2)
    fedcore("resume", "again", "--rounds", 5, "--detach")
    approve(federation, job)
    for site in "abc":
        assert model(folder := delivered(federation, site, job)) == [5, 5]
        assert json.loads((folder / "results/summary.json").read_text())["rounds_completed"] == 5


@pytest.mark.long
def test_a_site_that_was_away_at_the_end_gets_model_and_results_later(
    federation, fedcore, submit, tmp_path
):
    spec = PLAIN | {"rounds": 4, "quorum": {"percent": 60, "graceSeconds": 60}}
    job = submit("away", spec, task=held(tmp_path / "hold", 2, 4))
    approve(federation, job)
    eventually((tmp_path / "hold.reached").exists)
    federation.kill("c")
    fedcore("watch", "away")
    assert "c gets the model and the results when it returns" in fedcore("why", "away")
    federation.kill(HUB)
    for name in HUB, "c":
        federation.start(name)
    assert model(folder := delivered(federation, "c", job)) == [4, 0]
    assert (folder / "results/report.html").exists()
    eventually(
        lambda: "sites_undelivered" not in json.loads((job.path / "summary.json").read_text())
    )


@pytest.mark.long
def test_a_job_goes_on_without_a_validation_site_that_declines(federation, fedcore, submit):
    job = submit("unvalidated", PLAIN, "--validation-sites", "c")
    approve(federation, job, "ab")
    eventually(lambda: federation.record("c", job))
    federation.steward("c").decline("unvalidated", STEWARD, "Not this year.")
    assert "Not this year." in fedcore("watch", "unvalidated").partition("✔")[2]
    assert not (delivered(federation, "c", job) / "results").exists()
