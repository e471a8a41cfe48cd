"""Follow docs/guides/federation.md word for word: three sites, TLS, secure aggregation, and
approvals in Chromium.

With ``HEART=FOLDER``, the sites are Cleveland, Hungary and Long Beach of the UCI heart disease
data, as for ``python -m bench heart``. Switzerland then validates the models. With
``APPROVE_AFTER=SECONDS``, its steward keeps the first job waiting for that long.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from support.coordinator import FEDCORE
from support.programs import program
from tests.cluster.places import REPOSITORY
from tests.docs.pages import Page
from tests.docs.study import PROJECTS, SITES, TEXT, VALIDATOR, TutorialStudy, commands
from tests.e2e.figures import record_figure

pytestmark = pytest.mark.studies

JOBS = ("statistics", "regression", "network")
NUMBERS = ["age", "trestbps", "chol", "thalach", "oldpeak"]


def test_the_setup_takes_at_most_three_commands_for_each_party_and_a_job_takes_one():
    steps = (
        "The organizer invites",
        "The organizer starts",
        "Each site",
        "The organizer asks",
        "Tables in other formats",
    )
    assert [len(commands(step)) for step in steps] == [1, 1, 3, len(JOBS), 1]
    assert len(commands("")) == 12
    assert not any(re.search("[;&|`$]", line) for line in commands(""))


def test_the_guide_quotes_the_study_of_the_example():
    quoted = next(block.text for block in Page("", TEXT).blocks if block.language == "yaml")
    assert (REPOSITORY / PROJECTS / "study.yaml").read_text().endswith(quoted)


def pooled_rows(study, sites=SITES):
    import pandas as pd

    names = re.search(r"columns=\[(.*?)\]", *commands("Tables in other formats"))[1].split(", ")
    raw = (
        {"names": names, "sep": "[, ]+", "engine": "python", "na_values": ["?", -9]}
        if study.heart
        else {}
    )
    rows = pd.concat([pd.read_csv(study.table(site), **raw) for site in sites], ignore_index=True)
    return rows.assign(
        chol=rows.chol.where(rows.chol > 0),
        painless=(rows.cp == 4).astype(int),
        ill=(rows.num > 0).astype(int),
    )


def run_directory(study, kind):
    (found,) = study.folder.glob(f"organizer/hub/jobs/*-heart-{kind}")
    return found


def results(study, kind, name):
    """Return a result table as the organizer and each site have it."""
    import pandas as pd

    folders = [run_directory(study, kind), *(study.job_folder(site, kind) for site in SITES)]
    return [pd.read_csv(folder / "results" / name, index_col=0) for folder in folders]


def auc_of_analysis(study, job):
    """Return the AUC of a built-in model, which the site receives from the organizer."""
    import pandas as pd

    file = "results/performance.csv"
    received = study.job_folder(VALIDATOR, job) / file
    assert received.read_bytes() == (run_directory(study, job) / file).read_bytes()
    assert "performance.csv" in study.open_receipt(VALIDATOR, job)
    return pd.read_csv(received, index_col="metric").loc["roc_auc"].rename({"rows": "samples"})


def auc_of_evaluation(study, job):
    """Return the AUC of a model with its own code, which the site writes down itself."""
    import pandas as pd

    file = study.job_folder(VALIDATOR, job) / "validation.csv"
    own = pd.read_csv(file, index_col=0).loc["roc_auc"]
    summary = json.loads((run_directory(study, job) / "summary.json").read_text())
    assert own.value == pytest.approx(summary["metrics"]["test_roc_auc"])
    assert "Result on your records" in study.open_receipt(VALIDATOR, job)
    return own


def check_validation(study, kind):
    """Compare the AUC that the organizer and the fourth hospital have with that of the exported
    model on the hospital's file.
    """
    import pandas as pd
    from sklearn.metrics import roc_auc_score

    exported, file = study.folder / f"exported-{kind}", study.folder / f"{kind}.csv"
    subprocess.run([FEDCORE, "export", run_directory(study, kind), "-o", exported], check=True)
    subprocess.run(
        [sys.executable, exported / "predict.py", study.table(VALIDATOR), "-o", file], check=True
    )
    rows = (
        pd.read_csv(file, skip_blank_lines=False)
        .assign(ill=pooled_rows(study, [VALIDATOR]).ill)
        .dropna(subset="probability")
    )
    read_auc = auc_of_analysis if kind == "regression" else auc_of_evaluation
    own = read_auc(study, f"{kind}-validation")
    assert own.samples == len(rows)
    assert own.ci_low < own.value < own.ci_high
    error = abs(own.value - roc_auc_score(rows.ill, rows.probability))
    assert error <= 0.001  # what docs/reference/evaluation.md states for fine bins
    record_figure(
        (
            f"{kind}: the AUC of {own.value:.4f} on {len(rows)} rows differs from the exported "
            "model's by"
        ),
        error * 1e6,
        "millionths",
    )


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_three_jobs_give_everyone_the_results_of_the_pooled_rows(tmp_path):
    from statsmodels.formula.api import logit

    program("bwrap")
    with TutorialStudy(
        tmp_path, Path(os.environ["HEART"]) if os.environ.get("HEART") else None
    ) as study:
        study.set_up()
        assert study.typed == {"organizer": 2, **dict.fromkeys(SITES, 3)}
        requests = {kind: study.complete(kind, study.submit(kind)) for kind in JOBS}
        assert study.typed == {"organizer": 2 + len(JOBS), **dict.fromkeys(SITES, 3)}
        assert study.approvals == study.reviews == dict.fromkeys(SITES, 1)
        for kind in JOBS:
            rounds = json.loads((run_directory(study, kind) / "summary.json").read_text())[
                "rounds_completed"
            ]
            for site in SITES:
                receipt = study.open_receipt(site, kind)
                assert "through https://localhost" in receipt
                assert "Approved by Data Steward" in receipt
                assert f"{rounds} masked answers, " in receipt
                assert (
                    f"{', '.join(other for other in SITES if other != site)} ({rounds} answers)"
                    in receipt
                )
                assert (
                    ("Quality measures, masked: accuracy, brier_score, " in receipt)
                    == ("pay off?" in receipt)
                    == (kind == "network")
                )
                assert study.tab.printed_pages() == 1
            assert study.tab.problems() == []
            assert f"heart-{kind}" in study.tab.follow("Open the full report")
        for kind, delay in (
            ("regression", float(os.environ.get("APPROVE_AFTER", "0"))),
            ("network", 0),
        ):
            evaluating = study.evaluate(kind)
            with pytest.raises(subprocess.TimeoutExpired):
                evaluating.wait(delay)
            study.complete(f"{kind}-validation", evaluating, [VALIDATOR])
            check_validation(study, kind)
        assert study.approvals[VALIDATOR] == study.reviews[VALIDATOR] == 1

    assert (
        len({re.search(r"Fingerprint\s+(.*)", text)[1] for text in requests["statistics"].values()})
        == 1
    )
    assert not any("Fingerprint" in text for kind in JOBS[1:] for text in requests[kind].values())
    rows = pooled_rows(study)
    for table in results(study, "statistics", "statistics.csv"):
        for statistic, expected in ("mean", rows[NUMBERS].mean()), ("sd", rows[NUMBERS].std()):
            values = table[table.statistic == statistic].value
            np.testing.assert_allclose(values[NUMBERS], expected, rtol=1e-9)
    fit = logit("ill ~ age + sex + painless + oldpeak", rows).fit(disp=False, tol=1e-12)
    found = [
        table[["coefficient", "std_error"]]
        for table in results(study, "regression", "coefficients.csv")
    ]
    error = np.abs(np.array(found) / np.transpose([fit.params, fit.bse]) - 1).max()
    assert error < 1e-6
    model = (run_directory(study, "network") / "model.safetensors").read_bytes()
    assert [
        (study.job_folder(site, "network") / "model.safetensors").read_bytes() for site in SITES
    ] == [model] * 3
    record_figure(
        f"agreement of the regression with statsmodels on {fit.nobs} pooled rows",
        -np.log10(max(error, 1e-16)),
        "digits",
    )
