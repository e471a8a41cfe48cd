"""The sites of examples/heart-study, which set themselves up with the commands of
docs/guides/federation.md.
"""

import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import polars as pl
import yaml

from fedcore_studies.analyses.tables import read_table
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.commands import run
from tests.cluster.images import reference
from tests.cluster.places import REPOSITORY
from tests.e2e.conftest import image_values

EXAMPLE = REPOSITORY / "examples/heart-study"
HOSPITALS = {"hospital-a": "cleveland", "hospital-b": "hungarian", "hospital-c": "va"}
TERMS = {"age": "age", "sex[1]": "sex", "painless[true]": pl.col("cp") == 4, "oldpeak": "oldpeak"}
_COLUMNS = (
    "age, sex, cp, trestbps, chol, fbs, restecg, thalach, exang, oldpeak, slope, ca, thal, num"
)
_SITE = [sys.executable, "-m", "fedcore.cli.main", "site"]


def _environment():
    return {
        name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")
    } | {"PYTHONPATH": str(REPOSITORY)}


def copy_example(folder):
    """Return a copy of the example in which the sites that train may also validate."""
    shutil.copytree(EXAMPLE, folder)
    study = yaml.safe_load((folder / "study.yaml").read_text())
    study["terms"]["resultsBySite"] = True
    (folder / "study.yaml").write_text(yaml.safe_dump(study))
    return folder


def write_tables(folder):
    """Write made-up tables, or copy the UCI heart disease data from FEDCORE_HEART_DATA.

    Return each site's options of add-dataset.
    """
    run([sys.executable, EXAMPLE / "make_tables.py", folder])
    if not (source := os.environ.get("FEDCORE_HEART_DATA")):
        return {name: ["--person=patient_id"] for name in HOSPITALS}
    for name, file in HOSPITALS.items():
        shutil.copyfile(Path(source, f"{file}.csv"), folder / f"{name}.csv")
    options = {
        name: [f"--format=columns=[{_COLUMNS}]", "--format=missingIn={chol: [0]}"]
        for name in HOSPITALS
    }
    options["hospital-b"] += ["--format=separator=blanks", "--format=missing=[-9]"]
    return options


def fit_pooled(folder):
    """Return the coefficients of the example's regression on all rows in one place, by Newton's
    method.
    """
    rows = pl.concat(
        read_table(folder / f"{name}.csv").select("num", **TERMS).cast(pl.Float64)
        for name in HOSPITALS
    ).drop_nulls()
    x, y = (
        np.column_stack([np.ones(len(rows)), rows.drop("num").to_numpy()]),
        rows["num"].to_numpy() > 0,
    )
    beta = np.zeros(x.shape[1])
    for _ in range(25):
        p = 1 / (1 + np.exp(-x @ beta))
        beta += np.linalg.solve(x.T * (p * (1 - p)) @ x, x.T @ (y - p))
    return dict(zip(["Intercept", *TERMS], beta, strict=True))


def set_up(folder, invitation, table, options):
    """Join as the site that a new folder is named after, and return what the commands print."""
    folder.mkdir()
    commands = (
        ["join", invitation, folder.name, "--code-reviewer=Data Steward"],
        ["add-dataset", "heart", table, *options],
    )
    return "".join(
        run([*_SITE, *words], directory=folder, environment=_environment()) for words in commands
    )


@contextmanager
def site_as_process(folder):
    """Run a site.

    Yield the address of its console, and a function that runs a shell command in its state
    directory.
    """
    with subprocess.Popen(
        [*_SITE, "run", "--console-port=0"],
        cwd=folder,
        env=_environment(),
        stdout=subprocess.PIPE,
        text=True,
    ) as site:
        try:
            yield (
                site.stdout.readline().split()[-1],
                lambda command: run(["sh", "-c", command], directory=folder / "site"),
            )
        finally:
            site.terminate()


@contextmanager
def site_from_chart(folder, tables, cluster):
    """Like `site_as_process`, in a pod whose console is reached through a port forward."""
    with cluster.namespace() as namespace:
        volume = next(
            one["metadata"]["name"]
            for one in cluster.get("pv")["items"]
            if one["status"]["phase"] == "Available"
        )
        node, _, number = volume.rpartition("-")
        for file in tables.glob(f"{folder.name}.*"):
            Path(shutil.copy(file, cluster.machine(node).home / f"volume-{number}")).chmod(0o644)
        claim = {
            "volumeName": volume,
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        }
        cluster.apply(
            {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "metadata": {"name": "data"},
                "spec": claim,
            },
            namespace=namespace,
        )
        there = f"--namespace={namespace}"
        cluster.kubectl(
            "create",
            "secret",
            "generic",
            "fedcore-site",
            f"--from-file={folder / folder.name}.key",
            there,
        )
        values = [
            f"--set-file=policy={folder / 'site.yaml'},ca={next(folder.glob('hub-*.pem'))}",
            f"--set=data.claimName=data,data.mountPath={tables},state.size=1Gi,resources.requests.cpu=100m",
            *image_values("image", reference("worker-numpy")),
        ]
        cluster.helm(
            "install",
            "site",
            REPOSITORY / "charts/fedcore-site",
            "--set=runCodeWithoutSandbox=true",
            there,
            "--wait",
            f"--timeout={HANG_SECONDS}s",
            *values,
        )
        eventually(
            lambda: "console: " in cluster.kubectl("logs", "deploy/site", there), "the console"
        )

        def execute(command):
            return cluster.kubectl(
                "exec",
                "deploy/site",
                there,
                "--",
                "sh",
                "-c",
                f"cd /var/lib/fedcore/site && {command}",
            )

        log = folder / "forward.log"  # it gets a line for each connection, which would fill a pipe
        command = [cluster.kubectl_program, "port-forward", "deploy/site", ":8471", there]
        with (
            log.open("w") as output,
            subprocess.Popen(command, stdout=output, env=cluster.environment()) as forward,
        ):
            try:
                eventually(lambda: "-> 8471" in log.read_text(), "the port forward")
                yield (
                    f"http://{re.search(r'127.0.0.1:[0-9]+', log.read_text())[0]}/{execute('cat private/console.secret')}/",  # noqa: E501
                    execute,
                )
            finally:
                forward.terminate()
