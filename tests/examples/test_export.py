"""An exported model predicts what its run does, from the sites' raw files, in an environment with
only its requirements.txt.
"""

import os
import subprocess
import sys
import venv

import numpy as np
import polars as pl
import pytest

from fedcore_studies.analyses import read_table
from fedcore_studies.analyses.prediction import load_model
from fedcore_studies.analyses.prediction.export import export_model
from support.table_models import MODELS, draw_table, train, write_sites

pytestmark = [pytest.mark.studies, pytest.mark.examples]


@pytest.mark.parametrize("kind", ["regression", "boosting", "network"])
def test_exported_models_predict_the_same_without_fedcore(kind, tmp_path):
    def python(*words, code=0):
        done = subprocess.run(
            [tmp_path / "venv/bin/python", "-E", *words], cwd=tmp_path, capture_output=True
        )
        assert done.returncode == code, done.stderr
        return done.stderr if code else done.stdout

    files, names = write_sites(tmp_path), [name for name in MODELS if name.startswith(kind)]
    for name in names:
        export_model(train(name, files), tmp_path / name)
    venv.create(tmp_path / "venv", with_pip=True, symlinks=True)
    python("-m", "pip", "install", "--no-compile", "-r", f"{names[0]}/requirements.txt")
    assert b"No module named 'fedcore'" in python("-c", "import fedcore", code=1)
    for name in names:
        exported = pl.concat(
            pl.read_csv(python(f"{name}/predict.py", file)) for file in files
        ).drop("row")
        own = pl.concat(load_model(train(name, files)).predict(read_table(file)) for file in files)
        assert exported.columns == own.columns
        np.testing.assert_allclose(exported, own, rtol=0, atol=1e-5)
        print(
            f"{name}: largest difference {np.nanmax(abs(exported.to_numpy() - own.to_numpy())):.1e}"
        )
    for table, named in (
        (draw_table(0).drop("dose"), b"no column dose"),
        (draw_table(0).with_columns(ward=pl.lit("Bern")), b"Bern"),
    ):
        table.write_csv(tmp_path / "wrong.csv")
        assert named in python(f"{names[0]}/predict.py", "wrong.csv", code=2)


@pytest.mark.linux
def test_an_older_xgboost_predicts_the_same_or_is_refused(tmp_path):
    venv.create(tmp_path / "venv", with_pip=True, symlinks=True)
    install = [
        tmp_path / "venv/bin/pip",
        "install",
        "--no-compile",
        "--no-deps",
        "--target",
        tmp_path / "older",
        "xgboost-cpu==3.0.5",
    ]
    subprocess.run(install, check=True)
    files = write_sites(tmp_path)

    def predict(name):
        export_model(train(name, files), tmp_path / name)
        environment = os.environ | {"PYTHONPATH": str(tmp_path / "older")}
        return subprocess.run(
            [sys.executable, tmp_path / name / "predict.py", files[0]],
            env=environment,
            capture_output=True,
        )

    for name in "boosting-binary", "boosting-regression":
        expected = load_model(train(name, files)).predict(read_table(files[0]))
        np.testing.assert_allclose(
            pl.read_csv(predict(name).stdout).drop("row"), expected, rtol=0, atol=1e-5
        )
    refused = predict("boosting-multiclass")  # it cannot read an intercept for each class
    assert (refused.returncode, refused.stdout) == (1, b"")
    assert b"wrong predictions" in refused.stderr


def test_the_network_template_learns(run_template, tmp_path):
    model, table = (
        load_model(run_template("network") / "model.safetensors"),
        read_table(tmp_path / "project/site-0.csv"),
    )
    risk, is_readmitted = model.predict(table)["probability"], table["readmitted"] == "yes"
    assert risk.filter(is_readmitted).mean() > risk.filter(~is_readmitted).mean() + 0.05
