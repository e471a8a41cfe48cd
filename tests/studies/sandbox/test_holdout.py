"""Confined code holds out the same people as a built-in analysis, without the dataset's secret."""

from dataclasses import replace

import pytest

from fedcore.tasks import Context
from fedcore_studies.analyses.network import TableNetwork
from fedcore_studies.federation.site.frozen_data import DataVault
from fedcore_studies.federation.site.policy_datasets import SiteDataset
from fedcore_studies.federation.site.worker_policy import ApprovedJob, WorkerPolicy
from fedcore_studies.sandbox.settings import SandboxSettings
from support.programs import program
from tests.studies.analyses.test_holdout import CODEBOOK, draw_stays

pytestmark = [pytest.mark.integration, pytest.mark.linux]

_TASK = """
import os
from fedcore_studies.analyses.network import TableNetwork

def task(context):
    assert not os.path.exists({secret_file!r})
    (context.job_dir / "context.txt").write_text(repr(context))
    return TableNetwork(context, target="ill", validation_fraction=0.4)
"""


def test_a_confined_network_validates_on_the_same_rows(tmp_path):
    program("bwrap")
    draw_stays(200).write_csv(tmp_path / "stays.csv")
    dataset = SiteDataset(path=tmp_path / "stays.csv", person="patient")
    copy = DataVault(tmp_path / "private").freeze("study", dataset, CODEBOOK)
    secret_file = tmp_path / "site/secrets/stays"
    project = tmp_path / "project"
    project.mkdir()
    (project / "task.py").write_text(_TASK.format(secret_file=str(secret_file)))
    context = Context(
        index=0,
        replicas=1,
        seed=7,
        parameters={"codebook": CODEBOOK.model_dump_json()},
        data_dir=copy.path,
        dataset=replace(dataset.rules, secret_file=secret_file),
        job_dir=project,
    )
    trusted = TableNetwork(context, target="ill", validation_fraction=0.4)
    policy = WorkerPolicy(approved=ApprovedJob(sandbox=SandboxSettings()))
    confined = policy.isolate_code("task:task")(context)

    weights = trusted.initial_weights(0)
    inside, outside = confined.evaluate(weights), trusted.evaluate(weights)
    assert inside.samples == outside.samples
    assert inside.metrics["loss"] == outside.metrics["loss"]
    assert secret_file.read_text() not in (project / "context.txt").read_text()
