"""Run the notebook of docs/tutorials/study.md, with a real hub and four sites.

Only the hub's port is replaced.
"""

import copy
import json
import os
import re
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedcore._util.process.ports import reserve
from support.limits import HANG_SECONDS
from support.programs import program
from tests.cluster.places import REPOSITORY
from tests.docs.pages import Page

pytestmark = [
    pytest.mark.studies,
    pytest.mark.examples,
    pytest.mark.timeout(1200),
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

PAGE = Page("study.md", (REPOSITORY / "docs/tutorials/study.md").read_text(encoding="utf-8"))
TRAINING = ("kentucky", "minnesota", "mississippi")
CLINICS = (*TRAINING, "harlem")
SCALES = {"age": (26, 5), "bleeding": (70, 17), "pocket_depth": (2.9, 0.6), "plaque": (1.3, 0.5)}
NUMBER = re.compile(r"-?\d+(?:\.\d+)?(?:e-?\d+)?")


NOTEBOOK = (REPOSITORY / "examples/trial/study.ipynb").read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    import nbformat
    from nbclient import NotebookClient

    program("bwrap")
    folder = tmp_path_factory.mktemp("tutorial") / "gum-study"
    shutil.copytree(REPOSITORY / "examples/trial", folder)
    port = reserve(0, 0)
    notebook = nbformat.reads(NOTEBOOK.replace(":8470", f":{port.port}"), as_version=4)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    try:
        # The end of the kernel also ends what its cells have started.
        NotebookClient(notebook, timeout=HANG_SECONDS).execute(
            cwd=folder, env=os.environ | {"PATH": path, "FEDCORE_CONSOLE_PORT": "0"}
        )
    finally:
        port.release()
        nbformat.write(notebook, folder / "study.ipynb")
    return SimpleNamespace(folder=folder, cells=notebook.cells)


def displayed(study, code):
    (cell,) = (cell for cell in study.cells if cell.cell_type == "code" and code in cell.source)
    return cell.outputs[-1].data["text/plain"]


def read(study, pattern, **options):
    import pandas as pd

    (path,) = study.folder.glob(pattern)
    return pd.read_csv(path, **options)


def pooled(study, clinics):
    import pandas as pd

    return pd.concat([read(study, f"{clinic}/patients.csv") for clinic in clinics])


def design(rows):
    return np.column_stack([np.ones(len(rows)), rows.arm == "treated", rows[list(SCALES)]])


def job_folder(study, name):
    (folder,) = study.folder.glob(f"hub/jobs/*[0-9]-{name}")
    return folder


def reported(study, name):
    return json.loads((job_folder(study, name) / "summary.json").read_text())["metrics"]


def validated(study):
    table = read(study, "hub/jobs/*/results/performance.csv")
    return dict(zip(table.metric, table.value, strict=True))


def shows(text, values):
    """Whether the numbers in the text are among the values, in order.

    A last decimal may be off by one.
    """
    values = iter(values)
    for number in NUMBER.findall(text):
        tolerance = 1.01 * 10 ** -len(number.partition(".")[2]) if "." in number else 0
        if not any(abs(float(number) - float(value)) <= tolerance for value in values):
            return False
    return True


def test_the_page_quotes_the_notebook():
    (quoted,) = (block.text for block in PAGE.blocks if block.language == "python")
    code = "".join(line for cell in json.loads(NOTEBOOK)["cells"] for line in cell["source"])
    assert all(line in code for line in quoted.splitlines())


def test_table_1_describes_the_pooled_rows(study):
    rows = pooled(study, TRAINING)
    lines = [line for line in displayed(study, "table_one").splitlines() if "mean (SD)  " in line]
    for name, line in zip(SCALES, lines, strict=True):
        control, treated = (values for _, values in rows.groupby("arm")[name])
        expected = [
            value
            for group in (rows[name], control, treated)
            for value in (group.mean(), group.std())
        ]
        difference = abs(control.mean() - treated.mean()) / np.sqrt(
            (control.var() + treated.var()) / 2
        )
        assert shows(line, [*expected, difference])


def test_the_regression_with_its_validation_and_predictions_matches_scikit_learn(study):
    from sklearn.linear_model import LogisticRegression
    from sklearn.metrics import roc_auc_score

    rows, external = pooled(study, TRAINING).dropna(), pooled(study, ["harlem"]).dropna()
    x = design(rows)
    fit = LogisticRegression(
        C=np.inf, fit_intercept=False, solver="newton-cholesky", tol=1e-12
    ).fit(x, rows.final_bleeding >= 50)
    covariance = np.linalg.inv(x.T * fit.predict_proba(x).prod(axis=1) @ x)
    found = read(study, "hub/jobs/*/results/coefficients.csv")
    np.testing.assert_allclose(found.coefficient, fit.coef_[0], atol=1e-7)
    np.testing.assert_allclose(found.std_error, np.sqrt(np.diag(covariance)), atol=1e-7)

    outcomes, risks = external.final_bleeding >= 50, fit.predict_proba(design(external))[:, 1]
    metrics = validated(study)
    assert metrics["roc_auc"] == pytest.approx(roc_auc_score(outcomes, risks))
    assert metrics["brier_score"] == pytest.approx(((outcomes - risks) ** 2).mean())
    untreated, treated = fit.predict_proba([[1, arm, 28, 70, 2.9, 1.2] for arm in (0, 1)])[:, 1]
    assert shows(displayed(study, "fit.predict"), [0, untreated, 1, treated])
    assert "111 rows with missing values" in displayed(study, "study.glm")


def tensors(rows):
    import torch

    centers, scales = np.array([(0, 1), *SCALES.values()]).T
    return torch.tensor((design(rows)[:, 1:] - centers) / scales).float(), torch.tensor(
        rows.final_bleeding.to_numpy() >= 50
    ).float()


def train_by_hand(tables):
    """FedAvg in plain PyTorch. Each clinic has its own stream of random numbers."""
    import torch
    from torch import nn
    from torch.utils.data import DataLoader, TensorDataset

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 1), nn.Flatten(0))
    streams = [torch.get_rng_state() for _ in tables]
    for _ in range(20):
        total = 0
        for index, rows in enumerate(tables):
            local = copy.deepcopy(model)
            optimizer = torch.optim.SGD(local.parameters(), lr=0.2)
            torch.set_rng_state(streams[index])
            for x, y in DataLoader(TensorDataset(*tensors(rows)), batch_size=16, shuffle=True):
                optimizer.zero_grad()
                nn.functional.binary_cross_entropy_with_logits(local(x), y).backward()
                optimizer.step()
            streams[index] = torch.get_rng_state()
            total += len(rows) * nn.utils.parameters_to_vector(local.parameters()).detach()
        nn.utils.vector_to_parameters(total / sum(map(len, tables)), model.parameters())
    return model.requires_grad_(requires_grad=False)


def test_the_network_with_its_baselines_and_validation_matches_plain_pytorch(study):
    import pandas as pd
    from sklearn.metrics import roc_auc_score

    def auc(model, rows, tolerance=1e-3):
        x, y = tensors(rows)
        return pytest.approx(roc_auc_score(y, model(x)), abs=tolerance)

    *tables, external = (pooled(study, [clinic]).dropna() for clinic in CLINICS)
    held_out, training = (
        [rows[::3] for rows in tables],
        [rows.drop(rows.index[::3]) for rows in tables],
    )
    model, delivered = (
        train_by_hand(training),
        load_file(job_folder(study, "gum-network") / "model.safetensors"),
    )
    for name, expected in model.state_dict().items():
        np.testing.assert_allclose(delivered[name], expected.numpy(), atol=1e-4)
    # Masked histograms have coarse bins.
    assert reported(study, "gum-network")["roc_auc"] == auc(model, pd.concat(held_out), 0.01)
    assert reported(study, "gum-network-validation")["test_roc_auc"] == auc(model, external)
    for clinic, own, test in zip(TRAINING, training, held_out, strict=True):
        (path,) = study.folder.glob(f"{clinic}/site/*/state/*/comparison.json")
        found = {
            score["model"]: score["metrics"]["roc_auc"]
            for score in json.loads(path.read_text())["scores"]
        }
        assert found == {"federated": auc(model, test), "alone": auc(train_by_hand([own]), test)}


def test_the_study_report_has_the_results_of_all_jobs(study):
    text = re.sub(
        r"<svg.*?</svg>|<[^>]*>",
        " ",
        (study.folder / "paper.html").read_text(encoding="utf-8"),
        flags=re.DOTALL,
    )
    aucs = [validated(study)["roc_auc"], reported(study, "gum-network-validation")["test_roc_auc"]]
    for expected in (
        "25.77 (5.47)",
        "-2.49",
        "TRIPOD+AI",
        f"{reported(study, 'gum-network')['roc_auc']:.3f}",
        *(f"{auc:.4g}" for auc in aucs),
    ):
        assert expected in " ".join(text.split())
