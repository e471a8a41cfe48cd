"""The metrics that a run reports are those of the model that it delivers.

The `run_template` fixture checks that for each template that it runs. This file adds the templates
and examples that no other test runs. The other job files in examples/ have the task of numpy.yaml
or mnist.yaml, or evaluate no model.
"""

import sys
from pathlib import Path

import pytest

from fedcore.cli.init import templates
from fedcore.spec.loading import load_job
from support import warm
from support.delivered import assert_reported, evaluate_delivered

pytestmark = pytest.mark.examples

EXAMPLES = Path(__file__).parents[2] / "examples"
WITHOUT_EVALUATION = {"cox", "glm", "scaffold", "statistics"}
RUN_ELSEWHERE = {"lora", "monai", "nnunet", "numpy", "personal-layers", "scikit-learn", "script"}


@pytest.mark.parametrize("name", sorted(templates().keys() - WITHOUT_EVALUATION - RUN_ELSEWHERE))
def test_a_template(run_template, name):
    run_template(name, "--no-report")


@pytest.mark.parametrize(
    ("path", "changes"),
    [
        ("numpy.yaml", {}),
        ("mnist.yaml", {"rounds": 2, "task.parameters.images": 2000}),
        (
            "mcmahan/job.yaml",
            {
                "rounds": 2,
                "task.parameters.dataset": "shipped",
                "workers.replicas": 5,
                "quorum.workersPerRound": 2,
            },
        ),
    ],
)
def test_an_example(tmp_path, path, changes):
    job, changes = (
        EXAMPLES / path,
        [(f"spec.{field}", str(value)) for field, value in changes.items()],
    )
    command = [
        sys.executable,
        "-m",
        "fedcore.cli.main",
        "run",
        job,
        "--run-dir",
        tmp_path / "run",
        "--no-report",
    ]
    done = warm.run(
        [*command, *(f"--set={field}={value}" for field, value in changes)],
        capture_output=True,
        text=True,
        timeout=500,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert_reported(
        tmp_path / "run",
        evaluate_delivered(load_job(job, changes).spec, job.parent, tmp_path / "run"),
    )
