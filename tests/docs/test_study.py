"""Follow docs/sites.md word for word: three sites, TLS, secure aggregation, and approvals in Chromium.

With ``HEART=FOLDER``, the sites are Cleveland, Hungary and Long Beach of the UCI heart disease data, as for ``python -m bench heart``.
"""

import json
import os
import re
from pathlib import Path

import numpy as np
import pytest

from tests.docs.study import SITES, TutorialStudy, commands
from tests.e2e.figures import record_figure

JOBS = ("statistics", "regression", "network")
NUMBERS = ["age", "trestbps", "chol", "thalach", "oldpeak"]


def test_the_setup_takes_at_most_three_commands_for_each_party_and_a_job_takes_one():
    steps = ("The organizer invites", "The organizer starts", "Each site", "The organizer asks", "Tables in other formats")
    assert [len(commands(step)) for step in steps] == [1, 1, 3, len(JOBS), 1]
    assert len(commands("")) == 9
    assert not any(re.search("[;&|`$]", line) for line in commands(""))


def pooled_rows(study):
    import pandas as pd

    names = re.search(r"columns=\[(.*?)\]", *commands("Tables in other formats"))[1].split(", ")
    raw = {"names": names, "sep": "[, ]+", "engine": "python", "na_values": ["?", -9]} if study.heart else {}
    rows = pd.concat([pd.read_csv(study.table(site), **raw) for site in SITES], ignore_index=True)
    return rows.assign(chol=rows.chol.where(rows.chol > 0), painless=(rows.cp == 4).astype(int), ill=(rows.num > 0).astype(int))


def run_directory(study, kind):
    (found,) = study.folder.glob(f"organizer/hub/jobs/*-heart-{kind}")
    return found


def results(study, kind, name):
    """Return a result table as the organizer and each site have it."""
    import pandas as pd

    folders = [run_directory(study, kind), *(study.job_folder(site, kind) for site in SITES)]
    return [pd.read_csv(folder / "results" / name, index_col=0) for folder in folders]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_three_jobs_give_everyone_the_results_of_the_pooled_rows(tmp_path):
    from statsmodels.formula.api import logit

    with TutorialStudy(tmp_path, Path(os.environ["HEART"]) if os.environ.get("HEART") else None) as study:
        study.set_up()
        assert study.typed == {"organizer": 2, **dict.fromkeys(SITES, 3)}
        requests = {kind: study.complete(kind, study.submit(kind)) for kind in JOBS}
        assert study.typed == {"organizer": 2 + len(JOBS), **dict.fromkeys(SITES, 3)}
        assert study.approvals == dict.fromkeys(SITES, len(JOBS))
        for kind in JOBS:
            rounds = json.loads((run_directory(study, kind) / "summary.json").read_text())["rounds_completed"]
            for site in SITES:
                receipt = study.open_receipt(site, kind)
                assert "through https://localhost" in receipt
                assert "Approved by Data Steward" in receipt
                assert f"{rounds} masked answers, " in receipt
                assert f"{', '.join(other for other in SITES if other != site)} ({rounds} answers)" in receipt
                assert ("Quality measures, masked: accuracy, loss." in receipt) == ("pay off?" in receipt) == (kind == "network")
                assert study.tab.printed_pages() == 1
            assert study.tab.problems() == []
            assert f"heart-{kind}" in study.tab.follow("Open the full report")

    assert len({re.search(r"Fingerprint\s+(.*)", text)[1] for text in requests["statistics"].values()}) == 1
    assert not any("Fingerprint" in text for kind in JOBS[1:] for text in requests[kind].values())
    rows = pooled_rows(study)
    for table in results(study, "statistics", "statistics.csv"):
        expected = np.transpose([rows[NUMBERS].count(), rows[NUMBERS].mean(), rows[NUMBERS].std(ddof=0)])
        np.testing.assert_allclose(table.loc[NUMBERS, ["values", "mean", "deviation"]], expected, rtol=1e-9)
    fit = logit("ill ~ age + sex + painless + oldpeak", rows).fit(disp=False, tol=1e-12)
    found = [table[["coefficient", "std_error"]] for table in results(study, "regression", "coefficients.csv")]
    error = np.abs(np.array(found) / np.transpose([fit.params, fit.bse]) - 1).max()
    assert error < 1e-6
    model = (run_directory(study, "network") / "model.safetensors").read_bytes()
    assert [(study.job_folder(site, "network") / "model.safetensors").read_bytes() for site in SITES] == [model] * 3
    record_figure(f"agreement of the regression with statsmodels on {fit.nobs} pooled rows", -np.log10(max(error, 1e-16)), "digits")
