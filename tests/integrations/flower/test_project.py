"""What FedCore reads from a Flower app without Flower."""

from importlib import metadata
from pathlib import Path

import pytest

from fedcore.integrations.flower.errors import FlowerAppError
from fedcore.integrations.flower.project import FlowerProject, node_config
from fedcore.integrations.flower.versions import check_flwr_version
from fedcore.jobs.local.job_files import find_job_file, read_project
from fedcore.spec.loading import InvalidJobError
from fedcore.tasks.errors import InvalidParameterError


def test_a_folder_is_a_flower_app_unless_it_has_a_job_file(write_app, tmp_path):
    (tmp_path / "pyproject.toml").write_text("[project]\nname = 'other'\n")
    assert find_job_file(tmp_path) == tmp_path
    folder = write_app()
    assert find_job_file(folder) == folder / "pyproject.toml"
    (folder / "job.yaml").touch()
    assert find_job_file(folder) == folder / "job.yaml"


def test_parameters_override_the_run_config_with_its_types(write_app):
    project = FlowerProject.read(write_app())
    assert project.run_config({}) == {"rounds": 2, "train.rate": 0.5, "name": "plain"}
    assert project.run_config({"train.rate": "1e-3", "name": "007", "node-config.a": "1"}) == {
        "rounds": 2,
        "train.rate": 1e-3,
        "name": "007",
    }
    assert project.run_config({"name": "12"})["name"] == "12"


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [("round", "3", "not in tool.flwr.app.config"), ("rounds", "true", "a number")],
)
def test_an_override_that_would_have_no_effect_is_refused(write_app, name, text, problem):
    with pytest.raises(InvalidParameterError, match=problem):
        FlowerProject.read(write_app()).run_config({name: text})


def test_a_node_has_its_partition_and_its_own_values():
    parameters = {
        "node-config.path": "{data}/part-{index}",
        "node-config.gpu": "{index}",
        "rounds": "3",
    }
    assert node_config(parameters, 1, 4, Path("/data")) == {
        "partition-id": 1,
        "num-partitions": 4,
        "path": "/data/part-1",
        "gpu": 1,
    }
    with pytest.raises(InvalidParameterError, match="--data"):
        node_config(parameters, 1, 4, None)


def test_an_old_version_of_flower_is_refused(monkeypatch):
    monkeypatch.setattr(metadata, "version", lambda _: "1.39.9")
    with pytest.raises(FlowerAppError, match=r"flwr 1.39.9 is not supported.*flwr>=1.40,<1.48"):
        check_flwr_version()


@pytest.mark.parametrize(
    "field",
    [
        *(
            "rounds",
            "workload.epochs",
            "quorum.workersPerRound",
            "workers.evaluators",
            "simulation.clients",
        ),
        *(
            "evaluation.patience",
            "evaluation.target",
            "evaluation.baselines",
            "privacy.epsilon",
        ),
    ],
)
def test_a_field_that_the_app_decides_is_refused(write_app, monkeypatch, field):
    monkeypatch.setattr(metadata, "version", lambda _: "1.42.0")
    with pytest.raises(InvalidJobError, match="cannot be set for a Flower app"):
        read_project(write_app() / "pyproject.toml", [(f"spec.{field}", "2")])
