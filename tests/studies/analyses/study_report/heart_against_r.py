"""Compares a study at a hub and four real sites with R: ``make heart-against-r HEART=FOLDER``.

Cleveland has its own column names, M and F for sex, and cholesterol in mmol/L. The others use the
published files. Switzerland has not measured cholesterol, so the model goes without.
"""

import copy
import math
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from contextlib import chdir
from pathlib import Path

import pandas as pd
import yaml

import fedcore_studies
from fedcore_studies.federation.site.steward import Steward

from .heart_study import COLUMNS, FEDCORE, FILES, HeartStudy, eventually, free_port

STUDY = """
title: Exercise tests and heart disease
purpose: Compare a federated analysis with that of the pooled rows.
contact: Study office, study@example.org
codebook:
  variables:
    age: {unit: years, range: [18, 110]}
    sex: {categories: [female, male]}
    cp: {categories: ["1", "2", "3", "4"]}
    chol: {unit: mg/dL, range: [80, 700]}
    thalach: {range: [40, 240]}
    exang: {categories: ["0", "1"]}
    num: {range: [0, 4]}
  derived:
    disease: {value: num > 0, categories: [absent, present]}
  include: [age >= 35, age <= 74]
terms:
  name: heart
  dataset: heart
  sites: [cleveland, hungary, long-beach, switzerland]
  kinds: [statistics, regression]
  members: all
  disclosure: detailed
  pooledThresholds: true
  jobs: 10
  until: 2099-12-31
"""
MG_PER_MMOL = 38.67
SEX = {"codes": {"0": "female", "1": "male"}}
MAPPINGS = {
    "cleveland": {
        "age": {"column": "years"},
        "sex": {"column": "gender", "codes": {"F": "female", "M": "male"}},
        "chol": {"column": "tc", "times": MG_PER_MMOL},
    },
    "hungary": {"sex": SEX},
    "long-beach": {"sex": SEX, "chol": {"missing": ["0"]}},
    "switzerland": {"sex": SEX, "chol": {"absent": True}},
}


class MappedStudy(HeartStudy):
    def set_up(self, data):
        address = f"--address=https://localhost:{free_port()}"
        self.run("organizer", "hub", "init", address, f"--sites={','.join(FILES)}")
        for site, file in FILES.items():
            self.run(site, "site", "join", "../organizer/federation.invitation", site)
            table = shutil.copyfile(data / file, self.folder / site / "heart.csv")
            options = ["--allow=detailed", "--pooled-thresholds"]
            if site == "cleveland":
                export_differently(table)
            else:
                options += [f"--format=columns=[{COLUMNS}]", "--format=missing=[-9]"]
            if site == "hungary":
                options.append("--format=separator=blanks")
            self.write_mapping(site, MAPPINGS[site])
            self.run(site, "site", "add-dataset", "heart", table, *options)
        self.run("organizer", "admit", *(f"../{site}/{site}.reply" for site in FILES))
        self.start("organizer", "hub", "serve")
        for site in FILES:
            self.start(site, "site", "run")

    def write_mapping(self, site, mapping):
        (self.folder / site / "heart.mapping.yaml").write_text(yaml.safe_dump(mapping))

    def leave_out(self, site, variable, setting):
        """Check that the site's trial fails without one setting, and names its variable."""
        mapping = copy.deepcopy(MAPPINGS[site])
        del mapping[variable][setting]
        self.write_mapping(site, mapping)
        command = [FEDCORE, "site", "try", "heart"]
        trial = subprocess.run(
            command, cwd=self.folder / site, capture_output=True, text=True, check=False
        )
        output = trial.stdout + trial.stderr
        print(f"{site} without {variable}.{setting}: {output}")
        assert trial.returncode == 1
        assert re.search(f"error +{variable}: ", output)
        self.write_mapping(site, MAPPINGS[site])

    def try_and_approve(self, site):
        steward = Steward(self.folder / site / "site")
        eventually(steward.store.database.exists)
        eventually(steward.store.read_requests)
        for variable, settings in MAPPINGS[site].items():
            for setting in settings:
                self.leave_out(site, variable, setting)
        self.run(site, "site", "approve", "heart", "--yes", "--by=Data Steward")


def export_differently(file):
    table = pd.read_csv(file, names=COLUMNS.split(", "))
    table["years"] = table.pop("age")
    table["gender"] = table.pop("sex").map({0: "F", 1: "M"})
    table["tc"] = table.pop("chol") / MG_PER_MMOL
    table.to_csv(file, index=False)


def ask_sites(folder, data):
    """Return the study's figures, under the names that the R script gives them."""
    with MappedStudy(folder) as federation:
        federation.set_up(data)
        federation.enter_context(chdir(folder / "organizer"))
        Path("study.yaml").write_text(STUDY)
        study = fedcore_studies.Study(on="hub")
        waiting = threading.Thread(target=study.wait_for_approval, daemon=True)
        waiting.start()
        for site in FILES:
            federation.try_and_approve(site)
        waiting.join()
        table = study.table_one(by="disease")
        fit = study.glm("disease ~ age + sex + cp + thalach + exang", family="binomial")
        print(table, fit, fit.account.flow(), sep="\n\n")

    figures = dict(fit.account.flow())
    for *names, value, _ in table.to_pandas("statistics").itertuples(index=False):
        figures["/".join(names)] = value
    for column in fit.params, fit.bse:
        for position, value in enumerate(column, 1):
            figures[f"{column.name}/{position}"] = value
    return figures


def ask_r(data):
    # heart_study has set the path that this needs.
    from tests.studies.analyses.regression.against_r.comparison import find_r

    command = [find_r(), Path(__file__).with_suffix(".R")]
    output = subprocess.check_output(command, cwd=data, text=True)
    return dict(line.split("\t") for line in output.splitlines())


def compare(data):
    expected = ask_r(data)
    with tempfile.TemporaryDirectory() as folder:
        figures = ask_sites(Path(folder), data)
    for name, value in expected.items():
        is_equal = math.isclose(float(figures[name]), float(value), rel_tol=1e-8)
        assert is_equal, f"{name} is {figures[name]}, but {value} in R"
    print(f"All {len(expected)} figures equal R's to 8 digits.")


if __name__ == "__main__":
    compare(Path(sys.argv[1]).absolute())
