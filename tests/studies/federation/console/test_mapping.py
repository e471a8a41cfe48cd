"""A site's table against a study's codebook, with the real runner and console."""

import json
import re

import pytest

from fedcore.spec.sections.codebook import Codebook
from fedcore_studies.analyses import read_table
from fedcore_studies.federation.site.worker_policy import WorkerPolicy
from tests.studies.federation.console.served import REQUEST, ROWS
from tests.studies.federation.console.test_study import MODEL, ask, states, terms
from tests.studies.federation.site.test_consent import TASK

pytestmark = pytest.mark.integration

MAPPING = f"{REQUEST}/mapping"
CODEBOOK = Codebook(
    variables={
        "age": {"label": "Age", "unit": "years", "range": [18, 110]},
        "ill": {"categories": ["no", "yes"]},
    },
    include=["age >= 32"],
)
EXPORT = "id,Months,ill\n" + "".join(f"p{n},{(30 + n) * 12},{'NJ'[n % 2]}\n" for n in range(60))
FORM = {"age:column": "Months", "age:times": str(1 / 12), "ill:code:N": "no", "ill:code:J": "yes"}


@pytest.fixture
def unmapped(site):
    (site.folder / "stays.csv").write_text(EXPORT)
    ask(site, "study", codebook=CODEBOOK)
    return site


@pytest.fixture
def released(unmapped):
    unmapped.post(MAPPING, **FORM)
    assert unmapped.approve().started_at
    return unmapped


def test_the_steward_sees_every_mismatch_and_the_hub_one_rule(site):
    (site.folder / "stays.csv").write_text("id,age,ill,dose,x\np,777,Jain,,1\np,50,no,,2\n")
    ask(site, "study", codebook=Codebook(variables=CODEBOOK.variables | {"dose": {}, "x": {}}))
    mismatches = "777.*unknown codes Jain.*dose: it is empty.*have 2 rows"
    assert re.search(mismatches, site.read_request().text, re.IGNORECASE)
    assert all(report == site.reports[0] for report in site.reports)
    site.approve()
    assert re.search(mismatches, site.read_request().text, re.IGNORECASE)
    assert site.hub.report.refused == {"study": "the values of age do not fit the codebook"}
    # The version has the hash of FedCore's sources, which may contain any digits.
    reports = [report | {"version": ""} for report in site.reports]
    assert not re.search("777|Jain", json.dumps(reports))


def test_a_mapping_is_tried_before_the_approval(unmapped):
    site = unmapped
    assert "Age, years, 18.0 to 110.0" in site.read_request().text
    assert "“J” means" in site.get(MAPPING).text
    site.post(MAPPING, **FORM)
    text = site.read_request().text
    assert re.search("passed.*Read 60 Blank 0 Not meeting age >= 32 2 Eligible 58.*Used 58", text)
    assert not re.search(r'\bround|epoch|replica|"variables"', text)


def test_mending_needs_no_second_approval_and_uses_up_no_refusals(unmapped):
    site = unmapped
    site.approve()
    for number in range(5):
        ask(site, f"job-{number}", codebook=CODEBOOK)
    assert set(states(site)) == {"waiting"}
    (site.folder / "stays.mapping.yaml").write_text("ill: {codes: {N: no, J: yes}}")
    assert len(site.look().trial.errors) == 1
    assert '"yes" selected' in site.get(MAPPING).html
    site.post(MAPPING, **FORM)
    assert set(states(site)) == {"approved"}
    assert not site.steward.study(site.job.study_id).refusals
    assert ask(site, "other", codebook=CODEBOOK, terms=terms(name="other")).state == "waiting"
    assert site.approve("other").needs == ("repair",)


def test_after_a_release_a_new_mapping_waits_for_a_refresh(released):
    site = released
    site.post(MAPPING, **FORM, **{"age:missing": "600"})
    assert ask(site, "second", codebook=CODEBOOK).data.frozen == site.job.data.frozen
    page = f"studies/{site.job.study_id}"
    assert "added: 0, removed: 1, changed: 0" in site.get(page).text
    site.post(page, action="refreshed")
    assert "by only 1 person" in ask(site, "third", codebook=CODEBOOK).verdict.risk


def test_an_amendment_shows_its_people_and_retires_the_old_codebook(released):
    site = released
    reordered = CODEBOOK.model_copy(update={"variables": dict(reversed(CODEBOOK.entries.items()))})
    assert ask(site, "second", codebook=reordered).data.frozen == site.job.data.frozen
    ask(site, "third", codebook=CODEBOOK.model_copy(update={"include": ("age >= 52",)}))
    assert "removed: 20" in site.read_request("requests/third").text
    assert "removed: 20" in site.run("approve", "heart")[1]
    assert states(site) == ["refused", "refused", "approved"]


def test_a_mapping_reads_only_offered_columns(released):
    site = released
    site.set_policy({"columns": ["ill"]})
    assert site.look().told == "the table has no column age"
    site.post(MAPPING, **FORM | {"ill:column": "id"})
    assert "“p1” means" not in site.get(MAPPING).text


def test_code_gets_the_cohort_without_its_account(released):
    site = released
    files = {"task.py": TASK.encode(), "schema.json": b'["age"]'}
    job = site.ask_with_code(
        files, name="code", uid="code", terms=terms(), codebook=CODEBOOK, settings={}
    )
    site.steward.review(job.id, job.version, "Code Reviewer")
    data = site.state_dir / site.look().id / "data"
    assert read_table(data / "stays.csv")["age"].to_list() == list(range(32, 90))
    assert not (data / ".account").exists()


def test_a_large_codebook_is_accepted_and_a_mistaken_one_is_not(site):
    variables = {f"x{number}": {"label": "x" * 120} for number in range(300)}
    assert site.ask_with_code(codebook=Codebook(variables=variables)).verdict.is_approvable
    job = site.ask_with_code(codebook=Codebook(variables=variables, include=["age > 1"]))
    assert (job.state, job.why[:16]) == ("refused", "include: age > 1")


def test_three_patients_take_part_only_under_the_term_for_pooled_thresholds(site):
    (site.folder / "stays.csv").write_text("\n".join(ROWS.splitlines()[:4]))
    site.set_policy({"pooledThresholds": True})
    pooled = MODEL | {"thresholds": "pooled"}
    for lacking in None, terms(disclosure="detailed"):
        assert "pooledThresholds" in ask(site, "other", parameters=pooled, terms=lacking).why
    with pytest.raises(ValueError, match="pooledThresholds needs"):
        terms(pooled_thresholds=True)
    ask(
        site, "study", parameters=pooled, terms=terms(disclosure="detailed", pooled_thresholds=True)
    )
    assert "The organizer can read single records" in site.read_request().text
    assert site.approve().state == "approved"


@pytest.mark.parametrize(("rules", "people"), [({}, 3), ({"minCount": 10}, 10)])
def test_only_a_min_count_that_the_site_has_set_applies_to_cells(site, rules, people):
    site.set_policy(rules)
    site.ask()
    policy = WorkerPolicy.read(site.state_dir / site.approve().id / "policy.json")
    assert policy.datasets["stays"].rules.min_cell_count == people


def test_absolute_risk_needs_the_times_that_the_steward_has_seen(site):
    cox = MODEL | {"model": "cox", "formula": "Surv(age, age > 0) ~ log(age)", "times": "50, 70"}
    for lacking in None, terms(), terms(risk_times=[50, 71]), terms(risk_times=[50, 51, 70]):
        assert "riskTimes" in ask(site, "study", parameters=cox, terms=lacking).why
    job = ask(site, "study", parameters=cox, terms=terms(risk_times=[50, 70]))
    assert job.state != "refused"
    assert "up to these times: 50.0, 70.0" in site.read_request().text
