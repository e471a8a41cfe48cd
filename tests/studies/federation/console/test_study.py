"""A study in the console and on the command line, with the site's real runner."""

import re

import pytest
from typer.testing import CliRunner

from fedcore.protocol.messages import PrivacyPlan
from fedcore.spec.sections.study import StudyTerms
from fedcore_studies.cli.site import app
from fedcore_studies.federation.site.withdrawal import WHAT_GOES
from support.console import approve
from tests.studies.federation.console.served import CODEBOOK, RECEIPT, REQUEST, ROWS

pytestmark = pytest.mark.integration

MODEL = {"model": "logistic", "formula": "ill ~ age"}
TRUST = "Nobody here sees a formula before it runs"


def terms(**changes):
    fields = {
        "name": "heart",
        "dataset": "stays",
        "sites": ["clinic", "north", "south"],
        "kinds": ["regression", "code"],
        "jobs": 20,
        "until": "2999-01-01",
    }
    return StudyTerms(**fields | changes)


def ask(site, name, **changes):
    return site.ask(**{"name": name, "uid": name, "terms": terms()} | changes)


def states(site):
    site.look()
    return [job.state for job in site.steward.site().jobs]


def checkboxes(page):
    return re.findall(r'type="checkbox" id="(\w+)"', page.html)


@pytest.fixture
def study(site):
    """Approve a study with one job, and return the path of its page."""
    ask(site, "study")
    return f"studies/{site.approve().study_id}"


def test_a_study_is_one_request_with_all_of_its_terms(site):
    asked = terms(workers_per_site=2, results_by_site=True, comparison=True)
    job = ask(site, "study", terms=asked)
    ask(site, "second", terms=asked)
    assert site.get().text.count("Needs your decision") == 1
    page = site.read_request()
    for text in page.text, site.run("jobs")[1]:
        assert text.count(TRUST) == 1
        assert re.search("Up to 2,?000 answers: 20 jobs . 50 answers . 2 workers", text)
        assert "masks do not hide your site's totals" in text
        assert job.offer.fingerprint in text
    assert "Masking hides" not in page.text
    assert checkboxes(page) == ["metrics", "comparison", "ask_each", "compared"]
    approve(site.url, "study")
    assert states(site) == ["approved", "approved"]


def test_the_request_and_the_receipt_say_what_the_terms_fix(site):
    fixed = terms(
        seed=7, proximal_mu=0.5, initial_weights_sha256="1" * 64, server_optimizer="fedadam"
    )
    settings = {"seed": "7", "proximal_mu": "0.5"}
    job = site.ask_with_code(
        terms=fixed, settings=settings, initial_weights="1" * 64, server_optimizer="fedadam"
    )
    for text in site.read_request().text, site.run("receipt", job.id)[1]:
        assert re.search("1 pass .* seed 7, .* mu 0.5, .* fedadam, .* start file 1{12}", text)


def test_a_single_job_counts_the_answers_of_all_slots(site):
    """The case security-request-page-understates-answers."""
    site.ask_with_code(indexes=list(range(40)), replicas=40, masked=False, cohort=None)
    assert "up to 200 such answers" in site.get(REQUEST).text
    assert "answers up to 200" in site.run("jobs")[1]
    assert "--ask-each is not a choice" in site.run("approve", "study", "--ask-each")[1]


def test_an_ended_job_is_listed_with_the_formula_that_has_run(site):
    site.ask()
    site.approve()
    site.finish(parameters=MODEL | {"formula": "ill ~ 1"})
    assert re.search("study: ended.* formula=ill ~ age$", site.run("jobs")[1])


def test_a_steward_who_asks_sees_each_job_with_its_subset(site):
    """The case study-console-hides-the-subset."""
    ask(site, "study")
    site.post(action="approve", compared="on", ask_each="on")
    ask(site, "second", parameters=MODEL | {"subset": "age > 45"})
    page = site.read_request("requests/second")
    assert "Formula ill ~ age Only people with age > 45" in page.text
    assert TRUST not in page.text
    assert checkboxes(page) == []
    approve(site.url, "second")
    assert states(site) == ["approved", "approved"]


def test_declining_a_new_study_declines_all_of_its_jobs(site):
    ask(site, "study")
    assert "the whole study" in site.get(f"{REQUEST}/decline").text
    site.post(f"{REQUEST}/decline")
    assert ask(site, "second").state == "declined"
    site.run("approve", "heart")
    assert states(site) == ["approved", "approved"]


def test_an_amendment_is_a_difference_and_declining_it_keeps_the_study(site, study):
    job = ask(
        site,
        "second",
        terms=terms(jobs=30),
        codebook=CODEBOOK.model_copy(update={"include": ("age > 40",)}),
    )
    for text in site.read_request("requests/second").text, site.run("jobs")[1]:
        assert "30 instead of 20" in text
        assert "age > 40 instead of none. This takes a new copy" in text
    assert (
        "Confirm that your partners"
        in site.post("requests/second", action="approve", version=job.version).text
    )
    site.post("requests/second/decline")
    assert states(site) == ["approved", "declined"]


def test_an_amendment_keeps_the_stewards_restrictions(site):
    ask(site, "study")
    site.run("approve", "heart", "--ask-each", "--no-metrics")
    ask(site, "second", terms=terms(jobs=30))
    assert re.findall(r'name="(\w+)"[^>]* checked', site.read_request("requests/second").html) == [
        "ask_each"
    ]
    site.run("approve", "heart")
    assert site.steward.job("second").approval.sharing.metrics == ()
    assert ask(site, "third", terms=terms(jobs=30)).needs == ("approval",)


def test_the_page_lists_what_was_used_sent_and_refused(site, study):
    site.log("joined", dataset="stays", disclosure="aggregate", columns=["age"])
    site.log("sent", round=1, bytes=100, report={"sum": {}})
    ask(site, "second", rounds=51)
    assert re.search(
        "1 of 20 used.*2999-01-01.*Job “second” Refused.*No answers.*Why your site refused.*"
        "Answers per job 51 instead of 50.*Job “study”.*formula: ill ~ age.*1 masked answer",
        site.get(study).text,
    )
    assert study in site.get().html


def test_the_page_shows_the_epsilon_that_jobs_were_granted(site):
    plan = PrivacyPlan(epsilon=2, delta=1e-6, clip=1, rounds=5, epochs=1)
    site.ask_with_code(terms=terms(privacy={"epsilon": 3}), privacy=plan, settings={})
    assert "epsilon 3 in total" in approve(site.url, "study", "Code Reviewer")
    assert "Epsilon 2 of 3" in site.get(f"studies/{site.look().study_id}").text


def test_a_study_is_paused_resumed_and_left(site, study):
    version = site.job.data.frozen.version
    site.run("decline", "heart", "--pause")
    assert states(site) == ["paused"]
    site.run("approve", "heart")
    for action, state in ("paused", "paused"), ("resumed", "approved"), ("withdrew", "declined"):
        assert f'value="{action}"' in site.get(study).html
        site.post(study, action=action)
        assert states(site) == [state]
    for text in site.get(RECEIPT).text, site.run("receipt", "study")[1]:
        assert re.search(f"heart, as approved by Data Steward.*Withdrawn by.*{version}", text)


def test_the_steward_reads_what_a_withdrawal_deletes_before_it_counts(site, study, monkeypatch):
    assert WHAT_GOES in site.get(study).text
    with monkeypatch.context() as terminal:
        terminal.setattr("fedcore_studies.cli.site._is_at_terminal", lambda: True)
        words = ["decline", "heart", "--state-dir", str(site.state_dir)]
        refused = CliRunner().invoke(app, words, input="n\n")
    assert refused.output.startswith(f"{WHAT_GOES}\nWithdraw?")
    site.look()
    assert states(site) == ["approved"]

    assert site.run("decline", "heart") == (0, f"{WHAT_GOES} declined the study heart")
    assert states(site) == ["declined"]


def test_a_study_that_the_site_has_paused_can_be_resumed(site, study):
    for number in range(5):
        ask(site, f"few-{number}", parameters=MODEL | {"subset": "age > 68"})
    assert re.search("has stopped 5 jobs.*Resume the study", site.get(study).text)
    assert site.job.state == "waiting"
    assert "has stopped 5 jobs" in site.run("approve", "heart")[1]
    assert site.job.state == "approved"


@pytest.mark.parametrize("in_console", [True, False])
def test_a_refresh_counts_people_and_a_small_change_needs_consent(site, study, in_console):
    assert "Refresh the data" not in site.get(study).text
    (site.folder / "new.csv").write_text(ROWS.replace("0,30,0", "0,31,0") + "60,50,1\n61,40,0\n")
    site.set_policy({"path": "new.csv"})
    site.look()
    if in_console:
        text = site.get(study).text
        site.post(study, action="refreshed")
    else:
        text = site.run("approve", "heart", "--refresh")[1]
    assert "added: 2, removed: 0, changed: 1" in text

    job = ask(site, "second")
    assert checkboxes(site.get("requests/second")) == ["force"]
    if in_console:
        form = {"action": "approve", "version": job.version}
        assert site.post("requests/second", **form).status == 400
        site.post("requests/second", force="on", **form)
    else:
        assert "pass --force" in site.run("approve", "second")[1]
        site.run("approve", "second", "--force")
    assert site.look().state == "approved"
    assert "Accepted the risk" in site.get("history/second").text


def test_a_missing_source_does_not_keep_a_steward_from_withdrawing(site, study):
    (site.folder / "stays.csv").unlink()
    assert re.search("cannot be compared.*Withdraw", site.get(study).text)


def test_a_reviewer_sees_which_arguments_may_vary(site):
    asked = terms(comparison=True, arguments={"rate": ["0.1..1", "<xss>\x1b"]})
    site.ask_with_code(terms=asked, parameters={"rate": "0.5"})
    for text in site.get(REQUEST).text, site.run("review", "heart", "--by", "Code Reviewer")[1]:
        assert "rate (0.1..1, <xss>" in text
        assert "\x1b" not in text
    assert "This job's code was approved by Code Reviewer" in site.get(RECEIPT).text


def test_options_without_effect_and_ambiguous_names_are_refused(site, study):
    ask(site, "second", terms=terms(jobs=30))
    ask(site, "third", terms=terms(jobs=40))
    before = site.steward.store.read_decisions()
    for command, message in {
        "approve heart": "different terms",
        "approve heart --refresh": "no copy of a table that has changed",
        "approve heart --refresh --ask-each": "--ask-each is not a choice",
        "approve second --force": "--force is not a choice",
        "approve second --share-comparison": "--share-comparison is not a choice",
        "decline second --pause": "the name of a study",
        "decline heart --pause --note why": "no --note",
        "review heart": "no code to review",
    }.items():
        code, said = site.run(*command.split())
        assert (code, message in said) == (2, True), said
    ask(site, "heart")
    assert "ambiguous" in site.run("decline", "heart")[1]
    assert site.steward.store.read_decisions() == before
