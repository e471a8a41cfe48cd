"""Runs the heart study with a hub and four real sites, for docs/guides/study-report.md:
``make study-report HEART=FOLDER``.

Three hospitals describe their patients and fit two models, and the fourth validates them.
``FOLDER`` has the UCI heart disease data.
"""

import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[4]
sys.path[:0] = [str(ROOT / "tests"), str(ROOT)]  # as pytest does

from fedcore_studies.federation.site.steward import Steward  # noqa: E402
from support.browser import PRINT_MARGINS, Tab  # noqa: E402
from support.coordinator import FEDCORE  # noqa: E402
from support.limits import HANG_SECONDS  # noqa: E402
from support.ports import free_port  # noqa: E402
from support.waiting import eventually  # noqa: E402

PAGE = ROOT / "docs/assets/reports/heart-study.html"
FILES = {
    "cleveland": "cleveland.csv",
    "hungary": "hungarian.csv",
    "long-beach": "va.csv",
    "switzerland": "switzerland.csv",
}
*TRAINING, VALIDATION = FILES
COLUMNS = (
    "age, sex, cp, trestbps, chol, fbs, restecg, thalach, exang, oldpeak, slope, ca, thal, num"
)
FORMAT = [f"columns=[{COLUMNS}]", "missing=[-9]", "missingIn={chol: [0]}"]
SETTINGS = {
    "table-1": [],
    "regression": ["spec.task.parameters.heterogeneity=true"],
    "network": ["spec.evaluation.metric=roc_auc"],
}


def has_arrived(steward, name):
    site = steward.store.read_site()
    jobs = site.jobs if site else ()
    return any(
        job.offer.name == name and {"archive", "inspection"}.isdisjoint(job.needs) for job in jobs
    )


def copy_example(folder):
    """Return a copy of the example for these hospitals, which allows testing for heterogeneity."""
    shutil.copytree(ROOT / "examples/heart-study", folder)
    study = yaml.safe_load((folder / "study.yaml").read_text())
    study["terms"] |= {"sites": TRAINING, "validationSites": [VALIDATION], "resultsBySite": True}
    (folder / "study.yaml").write_text(yaml.safe_dump(study))
    return folder


class HeartStudy(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder

    def start(self, party, *words):
        (self.folder / party).mkdir(parents=True, exist_ok=True)
        process = subprocess.Popen(
            [FEDCORE, *words], cwd=self.folder / party, stdin=subprocess.DEVNULL
        )
        self.callback(process.wait)
        self.callback(process.terminate)
        return process

    def run(self, party, *words):
        assert self.start(party, *words).wait() == 0, words

    def set_up(self, data):
        self.run(
            "organizer",
            "hub",
            "init",
            f"--address=https://localhost:{free_port()}",
            f"--sites={','.join(FILES)}",
        )
        for site, file in FILES.items():
            formats = [*FORMAT, *["separator=blanks"] * (site == "hungary")]
            self.run(
                site,
                "site",
                "join",
                "../organizer/federation.invitation",
                site,
                "--code-reviewer=Data Steward",
            )
            # Its format is saved beside it.
            table = shutil.copyfile(data / file, self.folder / site / file)
            if site == "switzerland":  # it has not measured cholesterol
                table.with_suffix(".mapping.yaml").write_text("chol: {absent: true}\n")
            self.run(
                site, "site", "add-dataset", "heart", table, *(f"--format={one}" for one in formats)
            )
        self.run("organizer", "admit", *(f"../{site}/{site}.reply" for site in FILES))
        self.start("organizer", "hub", "serve")
        for site in FILES:
            self.start(site, "site", "run")

    def complete(self, job, sites, *words):
        submitted = self.start("organizer", *words, f"--sites={','.join(sites)}")
        for site in sites:
            steward = Steward(self.folder / site / "site")
            eventually(
                lambda steward=steward: submitted.poll() is not None or has_arrived(steward, job)
            )
            needs = steward.job(job).needs
            if "study" in needs:
                choices = ["--share-comparison"] if site in TRAINING else []
                self.run(site, "site", "approve", job, "--yes", "--by=Data Steward", *choices)
            if "review" in needs:
                self.run(site, "site", "review", job, "--yes", "--by=Data Steward")
        assert submitted.wait(HANG_SECONDS) == 0, job
        return job


def run_jobs(folder, data):
    with HeartStudy(folder) as study:
        study.set_up(data)
        example = copy_example(folder / "example")
        jobs = [
            study.complete(
                f"heart-{kind}",
                TRAINING,
                "run",
                "--on=hub",
                example / kind,
                *(f"--set={one}" for one in settings),
            )
            for kind, settings in SETTINGS.items()
        ]
        return jobs + [
            study.complete(f"{job}-validation", [VALIDATION], "evaluate", job) for job in jobs[1:]
        ]


def write_report(folder, jobs):
    with HeartStudy(folder) as study:
        study.run(
            "organizer",
            "report",
            *jobs,
            f"--study={PAGE}",
            "--title=Predicting heart disease at four hospitals",
        )
    with Tab() as tab:
        assert "Written by FedCore" in tab.visit(PAGE.as_uri())
        tab.page.pdf(path=PAGE.with_suffix(".pdf"), format="A4", margin=PRINT_MARGINS)
        assert tab.errors == []


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        write_report(Path(name), run_jobs(Path(name), Path(sys.argv[1]).absolute()))
