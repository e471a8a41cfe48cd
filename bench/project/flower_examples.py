"""Try the examples in a checkout of Flower, unchanged: ``python -m bench flower-examples
FLOWER/examples [NAME ...]``.

Their datasets are on the Hugging Face Hub. So that this needs no network, it writes small stand-ins
with the same columns to the working directory, where ``datasets`` looks first. They show that an
example runs, not how well it learns.
"""

from __future__ import annotations

import os
import subprocess
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

import numpy as np

from bench.harness.figures import tell
from bench.harness.job import temporary_folder
from bench.harness.options import require_known
from fedcore.integrations.flower.detection import PYPROJECT, is_flower_app
from fedcore.integrations.flower.project import FlowerProject

if TYPE_CHECKING:
    from pathlib import Path

_ROWS = 600
_OPTIONS = {
    "embedded-devices": "dataset-path=fashion",
    "supernode-authentication": "dataset-path=cifar",
}


def write_stand_ins(folder: Path) -> None:
    """Write scikit-learn's digits in place of each image dataset, and its iris and breast cancer
    data in place of the tables.
    """
    datasets = import_module("datasets")
    samples = import_module("sklearn.datasets")
    image = import_module("PIL.Image")
    datasets.disable_progress_bars()
    digits = samples.load_digits()
    iris = samples.load_iris()
    cancer = samples.load_breast_cancer()

    def pictures(column: str, size: int, mode: str) -> Any:
        pixels = (digits.images[:_ROWS] * 15).astype(np.uint8)
        images = [image.fromarray(one).resize((size, size)).convert(mode) for one in pixels]
        table = datasets.Dataset.from_dict({column: images, "label": digits.target[:_ROWS]})
        return table.cast_column("label", datasets.ClassLabel(10))

    measurements = dict(
        zip(
            ("sepal_length", "sepal_width", "petal_length", "petal_width"), iris.data.T, strict=True
        )
    )
    tables = {
        "uoft-cs/cifar10": pictures("img", 32, "RGB"),
        "ylecun/mnist": pictures("image", 28, "L"),
        "zalando-datasets/fashion_mnist": pictures("image", 28, "L"),
        "hitorilabs/iris": datasets.Dataset.from_dict(measurements | {"species": iris.target}),
        "jxie/higgs": datasets.Dataset.from_dict(
            {"inputs": cancer.data[:, :28], "label": cancer.target.astype(float)}
        ),
        "scikit-learn/adult-census-income": datasets.Dataset.from_dict(
            {f"x{column}": cancer.data[:, column] for column in range(14)}
            | {"income": np.array(["<=50K", ">50K"])[cancer.target]}
        ),
        "stanfordnlp/imdb": datasets.Dataset.from_dict(
            {"text": ["a dull film", "a great film"] * 20, "label": [0, 1] * 20}
        ),
    }
    for name, table in tables.items():
        (folder / name).mkdir(parents=True)
        for split in ("train", "test"):
            table.to_parquet(folder / name / f"{split}.parquet")
    for name, source in (
        ("fashion", "zalando-datasets/fashion_mnist"),
        ("cifar", "uoft-cs/cifar10"),
    ):
        tables[source].train_test_split(0.2).save_to_disk(folder / name)


def try_example(app: Path, folder: Path) -> str:
    """Run two rounds with two nodes, or as many as the app needs, and return the outcome."""
    project = FlowerProject.read(app)
    overrides = {"num-server-rounds": "2"} | (
        {"model-name": "distilbert/distilbert-base-uncased"} if "huggingface" in app.name else {}
    )
    parameters = [
        f"{name}={value}" for name, value in overrides.items() if name in project.defaults
    ]
    parameters += [f"node-config.{_OPTIONS[app.name]}"] if app.name in _OPTIONS else []
    options = [word for one in parameters for word in ("--set", f"spec.task.parameters.{one}")]
    options += ["--workers", "2"] if project.federation else []
    options += ["--set", "spec.workers.maxRestartsPerWorker=0", "--no-report", "--quiet"]
    command = [sys.executable, "-P", "-m", "fedcore.cli.main", "run", str(app), *options]
    done = subprocess.run(
        command,
        cwd=folder,
        env=os.environ | {"WANDB_MODE": "disabled"},
        capture_output=True,
        text=True,
        check=False,
    )
    lines = [
        line
        for line in (done.stdout + done.stderr).splitlines()
        if not line.startswith("note:") or "each update" in line
    ]
    return " | ".join(
        lines[: 4 if done.returncode == 1 else 1]
        + [line for line in lines[1:] if line.startswith("note:")]
    )


def try_examples(examples: Path, names: list[str] | None) -> dict[str, str]:
    """Return the outcome of the named examples, or of all."""
    available = sorted(path.name for path in examples.iterdir() if path.is_dir())
    require_known("NAMES", names or [], available)
    outcomes = {}
    with temporary_folder() as folder:
        write_stand_ins(folder)
        for name in names or available:
            projects = sorted((examples / name).rglob(PYPROJECT))
            apps = [file.parent for file in projects if is_flower_app(file)]
            outcomes[name] = try_example(apps[0], folder) if apps else "no Flower app"
            tell(f"{name}: {outcomes[name]}")
    return outcomes
