"""Runs docs/explanation/reproductions.md at one hub, and compares it with R on the pooled rows."""

import json
import re
import subprocess
import threading
from concurrent.futures import Future
from contextlib import closing, suppress
from pathlib import Path

import numpy as np
import pytest
import yaml

import fedcore_studies
from fedcore.protocol.run_files import JOB
from fedcore.spec.loading import load_job
from fedcore_studies.federation.site.joining import add_dataset
from support.federation import WarmFederation
from support.local_federation import STEWARD
from support.programs import leave_out
from support.waiting import eventually
from tests.cluster.places import REPOSITORY
from tests.docs.pages import Page
from tests.examples.reproductions.cohorts import HEART, SITES, load_cohorts
from tests.studies.analyses.regression.against_r.comparison import find_r

pytestmark = [pytest.mark.studies, pytest.mark.examples]

FILES = Path(__file__).with_name("reproductions")
CODEBOOKS = yaml.safe_load((FILES / "codebooks.yaml").read_text())
PAGE = "docs/explanation/reproductions.md"


class Reproduction:
    """The part of the page from one study's terms to the next."""

    def __init__(self, text):
        terms, session = Page(PAGE, text).blocks
        self.terms = yaml.safe_load(terms.text)["terms"]
        self.name = self.terms["name"]
        self.code = session.text
        self.printed = re.findall(r"\| (-?[\d.]+) \|$", text, re.MULTILINE)


def read_page():
    _, *parts = re.split(r"(?=```yaml)", (REPOSITORY / PAGE).read_text())
    return {part.name: part for part in map(Reproduction, parts)}


def offer_table(home, reproduction, rows):
    """Give a site a dataset with column names and codes that no other site has."""
    name = reproduction.name
    table = rows[["id"]].copy()
    mapping = {}
    for variable, definition in CODEBOOKS[name]["variables"].items():
        column = f"{variable.upper()}_{home.name}"
        table[column] = rows[variable]
        mapping[variable] = {"column": column}
        if categories := definition.get("categories"):
            codes = {f"{home.name}{index}": str(label) for index, label in enumerate(categories)}
            table[column] = rows[variable].map(dict(enumerate(codes)))
            mapping[variable]["codes"] = codes
    table.to_csv(home / f"{name}.csv", index=False)
    (home / f"{name}.mapping.yaml").write_text(yaml.safe_dump(mapping))
    rules = {"person": "id", "allow": reproduction.terms.get("disclosure", "aggregate")}
    if reproduction.terms.get("pooledThresholds"):
        rules = {"person": "id", "pooledThresholds": True}
    add_dataset(home / "site.yaml", name, home / f"{name}.csv", rules, {})


@pytest.fixture(scope="module")
def cohorts():
    return load_cohorts()


@pytest.fixture(scope="module")
def figures_of_r(cohorts, tmp_path_factory):
    program = find_r()
    if program is None:
        leave_out("R and micromamba are missing")
    folder = tmp_path_factory.mktemp("pooled")
    for name, rows in cohorts.items():
        rows.to_csv(folder / f"{name}.csv", index=False)
    subprocess.run([program, FILES / "pooled.R"], cwd=folder, check=True)
    return json.loads((folder / "figures.json").read_text())


@pytest.fixture(scope="module")
def federation(cohorts, tmp_path_factory):
    reproductions = read_page()
    assert set(reproductions) == set(CODEBOOKS)
    with closing(WarmFederation(tmp_path_factory.mktemp("federation"), SITES)) as federation:
        for name, cohort in cohorts.items():
            for site, rows in cohort.groupby("site"):
                offer_table(federation.folder / site, reproductions[name], rows)
        federation.start_all()
        yield federation


def approve_studies(steward):
    """Approve new studies, but answer no question about a single job."""
    site = steward.store.read_site()
    for job in site.jobs if site else ():
        if "study" in job.needs and "archive" not in job.needs:
            with suppress(ValueError):  # the request has just changed
                steward.approve(job.id, job.version, STEWARD, metrics=True)


def run_session(federation, reproduction):
    """Run the code of the page while the stewards approve, and return its variables."""
    name = reproduction.name
    study = {
        "purpose": "Reproduce a published analysis.",
        "contact": "Study office",
        "codebook": CODEBOOKS[name],
        "terms": reproduction.terms | {"dataset": name, "until": "2099-12-31"},
    }
    Path("study.yaml").write_text(json.dumps(study))
    variables = {"study": fedcore_studies.Study("study.yaml", on="hub")}
    outcome = Future()

    def execute():
        try:
            exec(reproduction.code, variables)
        except Exception as error:  # noqa: BLE001 - the test raises it
            outcome.set_exception(error)
        else:
            outcome.set_result(variables)

    def approve_until_done():
        for site in SITES:
            approve_studies(federation.steward(site))
        return outcome.done()

    threading.Thread(target=execute, daemon=True).start()
    eventually(approve_until_done, "the analysis")
    return outcome.result()


def estimates(fit):
    return {"coefficients": fit.params.tolist(), "errors": fit.bse.tolist()}


# Each reader returns the figures that R has too, and the last column of the page's table.


def read_smoking(session):
    fit = session["fit"]
    return estimates(fit) | {"people": [fit.nobs]}, [fit.nobs, fit.params.iloc[1], fit.bse.iloc[1]]


def read_indomethacin(session):
    rows = session["table"].to_pandas("statistics").itertuples(index=False)
    cells = {tuple(names): value for *names, value, _ in rows}

    def by_arm(variable, category, statistic):
        arms = ["placebo", "indomethacin"]
        return [float(cells[variable, category, arm, statistic]) for arm in arms]

    figures = estimates(session["fit"]) | {
        "people": by_arm("", "", "people"),
        "events": by_arm("outcome", "pancreatitis", "count"),
        "men": by_arm("gender", "male", "count"),
        "age": by_arm("age", "", "mean"),
        "risk": by_arm("risk", "", "sd"),
    }
    odds_ratio = np.exp(figures["coefficients"][1])
    return figures, [*figures["people"], *figures["events"], odds_ratio]


def read_transplant(session):
    fit = session["fit"]
    return estimates(fit), [fit.params["transplant"], fit.bse["transplant"]]


def read_gammopathy(session):
    curve = session["curves"].to_pandas("incidence").query("event == 'progression' and time > 0")
    curve = curve.set_index("time")
    figures = {"incidence": curve.incidence.tolist(), "errors": curve.std_error.tolist()}
    return figures, [curve.incidence[120], curve.std_error[120], curve.incidence[240]]


def read_breast(session):
    performance = session["validation"].to_pandas("performance")
    figures = estimates(session["fit"]) | {
        "risk": session["patient"]["risk_5"].tolist(),
        "validation": performance["value"].tolist(),
        "validation_errors": performance["std_error"].tolist()[:2],
    }
    return figures, [*figures["coefficients"], *figures["validation"], *figures["risk"]]


def read_coronary(session):
    values = session["folds"].to_pandas("performance").set_index(["metric", "site"])["value"]
    figures = estimates(session["fit"])
    for metric in "roc_auc", "calibration_slope", "calibration_intercept":
        figures[metric] = values[metric][SITES].tolist()
    return figures, [*figures["coefficients"][-3:], *figures["roc_auc"]]


READERS = {
    "smoking": read_smoking,
    "indomethacin": read_indomethacin,
    "stanford": read_transplant,
    "transplant": read_transplant,
    "gammopathy": read_gammopathy,
    "breast": read_breast,
    "coronary": read_coronary,
}


@pytest.mark.parametrize("name", CODEBOOKS)
def test_a_session_gives_the_figures_of_r_and_the_page(name, figures_of_r, federation, monkeypatch):
    if name == "coronary" and not HEART:
        pytest.skip("they need the folder of the UCI heart disease files in the variable HEART")
    monkeypatch.chdir(federation.folder)
    reproduction = read_page()[name]

    session = run_session(federation, reproduction)

    figures, shown = READERS[name](session)
    for figure, expected in figures_of_r[name].items():
        assert figures[figure] == pytest.approx(expected, rel=1e-6), figure
    for value, printed in zip(shown, reproduction.printed, strict=True):
        decimals = len(printed.partition(".")[2])
        assert f"{value:.{decimals}f}" == printed

    result = session.get("fit") or session["curves"]
    masking = load_job(result.run_dir / JOB).spec.security.secure_aggregation
    assert masking.mode == ("off" if name == "stanford" else "required")
