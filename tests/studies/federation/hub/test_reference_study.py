"""One study with every built-in analysis and a table network, locally and at sandboxed sites.

The reference is pandas and statsmodels on the pooled rows. It follows "The account of rows" in
docs/reference/codebook.md, and "Held-out people" in docs/reference/analyses.md.
"""

import hashlib
import json
from contextlib import chdir, closing
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
import polars as pl
import pytest

import fedcore
import fedcore_studies
from fedcore._util.files.secret import lasting_secret
from fedcore.protocol.events import VersionEvaluated
from fedcore.protocol.run_files import EVENTS, MODEL
from fedcore.runs.event_reader import read_events
from fedcore_studies.analyses.prediction import load_model
from fedcore_studies.federation.site.joining import add_dataset
from support.federation import WarmFederation
from support.local_federation import write_project
from support.programs import program

pytestmark = [pytest.mark.long, pytest.mark.linux]

MINORS = {"a": 5, "b": 2, "c": 4}
"""By site. Those of b are too few to be counted."""
SITES = list(MINORS)
VARIABLES = {
    "number": {},  # tells the reference whom a site's pseudonym stands for
    "visit": {},
    "age": {"range": [0, 100]},
    "marker": {"range": [-9, 9]},
    "score": {"range": [-20, 20]},
    "days": {},
    "arm": {"categories": ["control", "drug"]},
    "status": {"categories": ["censored", "relapse", "death"]},
}
STUDY = {
    "purpose": "Compare a study with its pooled rows.",
    "contact": "Study office",
    "codebook": {"variables": VARIABLES, "include": ["age >= 18"], "rowsPerPerson": "many"},
}
TERMS = {
    "name": "reference",
    "dataset": "visits",
    "sites": SITES,
    "kinds": ["statistics", "regression", "curves", "incidence", "boosting", "code"],
    "disclosure": "detailed",
    "resultsBySite": True,
    "jobs": 20,
    "until": "2999-01-01",
}
NETWORK = """
from fedcore_studies.analyses.network import TableNetwork

def task(context):
    return TableNetwork(context, target="score", features=["age", "marker"])
"""
FEATURES = ["age", "marker"]
HELD_OUT_SHARE = 0.25
FIRST_VISITS = "visit == 1"


def draw_table(site):
    """Return 120 people with up to three visits each, with gaps and with two blank rows."""
    random = np.random.default_rng(ord(site))
    number = 1000 * ord(site) + np.arange(120)
    people = pd.DataFrame({"number": number, "age": random.integers(18, 90, 120)})
    people.loc[: MINORS[site] - 1, "age"] = 12
    people["id"] = [f"p{person}" for person in number]
    people["days"] = 10 * random.integers(1, 30, 120)
    for name in "arm", "status":
        people[name] = random.choice(VARIABLES[name]["categories"], 120)

    rows = people.loc[people.index.repeat(random.integers(1, 4, 120))].reset_index(drop=True)
    rows["visit"] = rows.groupby("id").cumcount() + 1
    rows["marker"] = random.normal(size=len(rows)).round(2)
    rows["score"] = random.normal(rows.marker + rows.age / 30).round(2)
    for name in "marker", "score", "arm":
        rows[name] = rows[name].mask(random.random(len(rows)) < 0.08)
    blank = pd.DataFrame({"id": ["blank1", "blank2"]})
    return pd.concat([rows, blank]).sample(frac=1, random_state=0).assign(site=site)


READ = pd.concat(map(draw_table, SITES), ignore_index=True)
ELIGIBLE = READ[READ.age >= 18]


def find_held_out(rows, secret=b""):
    """Return the numbers of the people whom a job with the seed 0 holds out."""
    numbers = set()
    for person, number in zip(rows["id"], rows["number"], strict=True):
        digest = hashlib.blake2b(f"holdout:0:{person}".encode(), key=secret, digest_size=8)
        if int.from_bytes(digest.digest()) < HELD_OUT_SHARE * 2**64:
            numbers.add(number)
    return numbers


class Session(NamedTuple):
    study: fedcore_studies.Study
    network_dir: Path
    held_out: set


def run_locally(folder):
    tables = {site: folder / f"site-{index}.csv" for index, site in enumerate(SITES)}
    for site, rows in READ.groupby("site"):
        rows.to_csv(tables[site], index=False)
    task = {"entrypoint": "task:task", "parameters": {"table": "site-{index}.csv", "person": "id"}}
    spec = {"study": STUDY, "task": task, "seed": 0, "workers": {"replicas": len(SITES)}}
    files = {path.name: path.read_text() for path in tables.values()}
    job = write_project(folder / "network", spec, files | {"task.py": NETWORK})
    network = fedcore.run(job=job, run_dir=folder / "network-run", report=False)

    (folder / "study.yaml").write_text(json.dumps(STUDY))
    study = fedcore_studies.Study(folder / "study.yaml", data=tables, person="id", rehearse=True)
    yield Session(study, network.run_dir, find_held_out(ELIGIBLE))


def run_at_sites(folder):
    program("bwrap")
    with closing(WarmFederation(folder, SITES)) as federation:
        for site, rows in READ.groupby("site"):
            table = folder / site / "visits.csv"
            rows.to_csv(table, index=False)
            rules = {"person": "id", "allow": "detailed"}
            add_dataset(folder / site / "site.yaml", "visits", table, rules, {})
        federation.start_all()

        # The stewards review the network's code, and approve the whole study with it.
        study = STUDY | {"terms": TERMS}
        project = write_project(
            folder / "network", {"study": study, "seed": 0}, {"task.py": NETWORK}
        )
        network = federation.add_job(project)
        federation.approve_at(SITES, network)
        assert federation.wait_for_end(network) == "Succeeded"

        held_out = set()
        for site in SITES:
            (copy,) = (folder / site).glob("**/private/**/data/visits.csv")
            (secret_file,) = (folder / site).glob("**/secrets/visits")
            held_out |= find_held_out(pd.read_csv(copy), lasting_secret(secret_file))
        assert held_out != find_held_out(ELIGIBLE)
        (folder / "study.yaml").write_text(json.dumps(study))
        yield Session(
            fedcore_studies.Study(folder / "study.yaml", on="hub"), network.path, held_out
        )


@pytest.fixture(scope="module", params=[run_locally, run_at_sites])
def session(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("reference")
    with chdir(folder):
        yield from request.param(folder)


def check_account(result, needed, subset=None, sites=SITES):
    """Check what a result says of each row, and return those that it should have used."""
    read = READ[READ.site.isin(sites)]
    eligible = read[read.age >= 18]
    complete = eligible.dropna(subset=needed)
    used = complete.query(subset) if subset else complete
    minors = read[read.age < 18]
    withheld = sum(minors.site == "b")
    prefix = "more than " if withheld else ""
    assert dict(result.account.flow()) == {
        "Read": f"{prefix}{len(read) - withheld}",
        "Blank": str(2 * len(sites)),
        "Not age >= 18": f"{prefix}{len(minors) - withheld}",
        "Eligible": str(len(eligible)),
        "Missing values": str(len(eligible) - len(complete)),
        "Outside the subset": str(len(complete) - len(used)),
        "Analyzed": str(len(used)),
    }
    assert (result.account.people, result.account.sites) == (used["id"].nunique(), len(sites))
    return used


def squared_error(run_dir, rows):
    features = pl.DataFrame({name: rows[name].to_numpy() for name in FEATURES}, nan_to_null=True)
    predictions = load_model(run_dir / MODEL).predict(features).to_numpy()[:, 0]
    return np.mean((predictions - rows.score) ** 2)


def check_held_out(session, run_dir):
    """Check that a model's loss is that of all rows of the held-out people, and return these."""
    rows = ELIGIBLE[ELIGIBLE.number.isin(session.held_out)].dropna(subset="score")
    *_, last = read_events(run_dir / EVENTS, VersionEvaluated)
    assert last.metrics["loss"] == pytest.approx(squared_error(run_dir, rows), rel=1e-5)
    return rows


def test_a_network_is_validated_on_the_held_out_people(session):
    check_held_out(session, session.network_dir)


def test_boosting_holds_out_the_same_people_and_a_validation_uses_all_rows(session):
    trees = session.study.analyze(
        "boosting",
        target="score",
        features=FEATURES,
        max_depth=1,
        validation_fraction=HELD_OUT_SHARE,
        strategy={"trees": 1},
    )
    used = check_account(trees, ["score"])
    assert trees.account.held_out == len(check_held_out(session, trees.run_dir))

    measures = session.study.validate(trees, "c").to_pandas().set_index("metric")
    expected = squared_error(trees.run_dir, used[used.site == "c"])
    assert measures.value["loss"] == pytest.approx(expected, rel=1e-5)


def test_table_one_counts_rows_people_and_gaps(session):
    result = session.study.table_one(["marker", "status"], by="arm", by_site=True)
    used = check_account(result, ["arm"])
    figures = {tuple(row[:4]): row[4] for row in result.to_pandas("statistics").to_numpy()}
    for column, rows in [("Overall", used), *used.groupby("arm"), *used.groupby("site")]:
        assert figures["", "", column, "rows"] == len(rows)
        assert figures["", "", column, "people"] == rows["id"].nunique()
        assert figures["marker", "", column, "missing"] == rows.marker.isna().sum()
        assert figures["marker", "", column, "mean"] == pytest.approx(rows.marker.mean())
        assert figures["status", "death", column, "count"] == sum(rows.status == "death")


def test_a_regression_and_its_validation_use_the_complete_rows_of_the_subset(session):
    from statsmodels.formula.api import ols

    formula = "score ~ marker + age"
    fit = session.study.glm(formula, subset="age >= 40")
    used = check_account(fit, ["score", "marker"], "age >= 40")
    pooled = ols(formula, used).fit()
    np.testing.assert_allclose(fit.params, pooled.params, rtol=1e-6)

    validation = session.study.validate(fit, "c")
    at_site = check_account(validation, ["score", "marker"], "age >= 40", ["c"])
    error = validation.to_pandas().set_index("metric").loc["mean_squared_error"]
    assert error.rows == len(at_site)
    assert error.value == pytest.approx(np.mean(pooled.resid[at_site.index] ** 2))


def test_a_cox_model_is_stratified_by_site(session):
    from statsmodels.duration.hazard_regression import PHReg

    fit = session.study.cox('Surv(days, status == "death") ~ marker', subset=FIRST_VISITS)
    used = check_account(fit, ["marker"], FIRST_VISITS)
    died = used.status == "death"
    pooled = PHReg(used.days, used[["marker"]], died, strata=used.site.map(ord), ties="efron")
    np.testing.assert_allclose(fit.params, pooled.fit().params, rtol=1e-5)


def test_curves_count_everyone_at_risk(session):
    formula = 'Surv(days, status == "death") ~ arm'
    result = session.study.kaplan_meier(formula, bin_width=50, max_time=200, subset=FIRST_VISITS)
    used = check_account(result, ["arm"], FIRST_VISITS)
    steps = result.to_pandas("survival").set_index(["group", "time"])
    for arm, rows in used.groupby("arm"):
        for end in 50, 100, 150, 200:
            step = steps.loc[f"arm: {arm}", end]
            entering = rows[rows.days > end - 50]
            assert step.at_risk == len(entering)
            assert step.at_risk_at_end == sum(rows.days >= end)
            assert step.events == sum(entering.status[entering.days <= end] == "death")


def test_incidence_counts_each_kind_of_event(session):
    result = session.study.analyze(
        "incidence",
        formula="Surv(days, status) ~ 1",
        bin_width=50,
        max_time=200,
        subset=FIRST_VISITS,
    )
    used = check_account(result, [], FIRST_VISITS)
    counts = result.to_pandas("incidence").set_index(["event", "time"]).events_so_far
    for event in "relapse", "death":
        for end in 50, 100, 150, 200:
            assert counts[event, end] == sum(used.status[used.days <= end] == event)
