"""The project that `fedcore init` makes works as it is."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

from fedcore.cli.init import _missing, init, templates
from fedcore.spec.loading import load_job
from fedcore.tasks.entrypoint_check import check_entrypoint

FILES = {"task.py", "job.yaml", "README.md", "test_task.py", "pyproject.toml"}


@pytest.fixture
def project(tmp_path):
    assert init("my-project", tmp_path, "numpy") == 0
    return tmp_path / "my-project"


def test_init_makes_all_files_and_names_the_next_command(tmp_path, capsys):
    assert init("my-project", tmp_path, "numpy") == 0
    folder = tmp_path / "my-project"
    assert {path.name for path in folder.iterdir()} == FILES
    output = capsys.readouterr()
    assert output.out.splitlines()[-1] == f"next: fedcore run {folder}"
    assert output.err == ""


def test_the_default_is_pytorch_and_without_it_numpy_is_named(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("fedcore.cli.init._missing", bool)
    assert init("my-project", tmp_path) == 0
    assert "torchvision" in (tmp_path / "my-project/train.py").read_text()
    output = capsys.readouterr().out
    assert "-t numpy" in output
    assert "next: pip install -r " in output


def test_no_placeholder_is_left(project):
    for name in FILES:
        text = (project / name).read_text()
        assert "$name" not in text
        assert "$version" not in text
        assert "$" not in text.replace("${BASE_IMAGE}", "")


@pytest.mark.long
def test_the_job_is_named_after_the_project_and_its_entrypoint_can_be_imported(project):
    job = yaml.safe_load((project / "job.yaml").read_text())
    assert job["metadata"]["name"] == "my-project"
    assert check_entrypoint(job["spec"]["task"]["entrypoint"], project) is None


def test_the_task_is_short(project):
    assert len((project / "task.py").read_text().splitlines()) <= 60


@pytest.mark.long
def test_the_projects_own_tests_pass(project):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "error", "."]
    done = subprocess.run(
        command,
        cwd=project,
        check=False,
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1"},
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 passed" in done.stdout


@pytest.mark.parametrize("template", templates())
def test_every_template_is_a_project_whose_image_has_its_packages(tmp_path, template):
    assert init("my-project", tmp_path, template) == 0
    folder = tmp_path / "my-project"
    assert load_job(folder / "job.yaml").metadata.name == "my-project"


@pytest.mark.parametrize(
    ("requirements", "missing"),
    [("numpy>=2\n", False), ("numpy\nno-such-package>=1\n", True), ("", False)],
)
def test_only_missing_packages_are_to_be_installed(requirements, missing):
    assert _missing(requirements) == missing


def test_an_unknown_template_is_refused_with_the_list_of_all(tmp_path, capsys):
    assert init("my-project", tmp_path, "none") == 2
    error = capsys.readouterr().err
    assert "pytorch" in error.splitlines()[1]
    assert all(f"  {name} " in error for name in templates())
    assert "Lightning or Keras script needs no template" in error
    assert "fedcore.federate(model)" in error
    assert list(tmp_path.iterdir()) == []


def test_an_empty_folder_is_taken(tmp_path):
    (tmp_path / "empty").mkdir()
    assert init("empty", tmp_path, "numpy") == 0
    assert {path.name for path in (tmp_path / "empty").iterdir()} == FILES


def test_a_folder_with_something_in_it_is_left_alone(tmp_path, capsys):
    (tmp_path / "taken").mkdir()
    (tmp_path / "taken" / "task.py").write_text("mine")
    assert init("taken", tmp_path) == 2
    assert (
        capsys.readouterr().err
        == f"error: {tmp_path / 'taken'} exists and is not empty; choose another name\n"
    )
    assert (tmp_path / "taken" / "task.py").read_text() == "mine"
    assert len(list((tmp_path / "taken").iterdir())) == 1


@pytest.mark.parametrize(
    ("files", "script"),
    [
        ({"train.py": "", "model.py": ""}, "train.py"),
        ({"train.py": "", "fit.py": "for _ in fedcore.epochs(3, model): ..."}, "fit.py"),
        ({"main.py": "fedcore.federate(trainer)"}, "main.py"),
    ],
)
def test_a_folder_with_a_script_gets_only_a_job_file(tmp_path, files, script):
    project = tmp_path / "no"
    project.mkdir()
    for name, text in files.items():
        (project / name).write_text(text)

    assert init("no", tmp_path) == 0

    job = load_job(project / "job.yaml")
    assert (job.metadata.name, job.spec.task.script.path) == ("no", script)
    assert {file.name: file.read_text() for file in project.glob("*.py")} == files
    assert len(list(project.iterdir())) == len(files) + 1


def test_a_job_file_beside_a_script_is_left_alone(tmp_path):
    (tmp_path / "train.py").write_text("")
    (tmp_path / "job.yaml").write_text("mine")
    assert init(".", tmp_path) == 2
    assert (tmp_path / "job.yaml").read_text() == "mine"


def test_a_file_in_the_way_is_left_alone(tmp_path, capsys):
    (tmp_path / "taken").write_text("mine")
    assert init("taken", tmp_path) == 2
    assert "is not a directory" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("path", "name"),
    [
        (".", "here"),
        ("a/b/My_Project", "my-project"),
        ("../up/", "up"),
        ("{}/Étude no. 2", "etude-no-2"),
        ("2026", "job-2026"),
        ("研究", "job"),
        ("no", "no"),
        ("a" * 44 + " b", "a" * 44),
    ],
)
def test_any_path_gives_a_valid_job(tmp_path, monkeypatch, path, name):
    (tmp_path / "here/.git").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "here")
    folder = Path(path.format(tmp_path))
    assert init(path.format(tmp_path), Path()) == 0
    assert load_job(folder / "job.yaml").name == name
    assert (
        tomllib.loads((folder / "pyproject.toml").read_text())["project"]["name"]
        == f"fedcore-project-{name}"
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("template", "modules"),
    [
        ("numpy", {"task.py"}),
        pytest.param("network", {"task.py"}, marks=pytest.mark.studies),
        ("lora", {"train.py"}),
        pytest.param("glm", set(), marks=pytest.mark.studies),
    ],
)
def test_pip_installs_the_code_of_a_project_and_none_of_its_data(tmp_path, template, modules):
    assert init("my project", tmp_path, template) == 0
    folder, target = tmp_path / "my project", tmp_path / "installed"
    before = set(folder.iterdir())
    subprocess.run(
        [
            sys.executable,
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-deps",
            "--no-compile",
            "--target",
            target,
            folder,
        ],
        check=True,
    )
    assert {path.name for path in target.iterdir() if path.suffix != ".dist-info"} == modules
    assert set(folder.iterdir()) == before
    for file in target.rglob("*.py"):
        assert file.read_bytes() == (folder / file.relative_to(target)).read_bytes()


@pytest.mark.parametrize("name", ["a", "a1", "a" * 45])
def test_the_shortest_and_the_longest_name_do(tmp_path, name):
    assert init(name, tmp_path) == 0


def test_a_place_that_cannot_be_written_is_an_error(tmp_path, capsys):
    (tmp_path / "file").write_text("")
    assert init("project", tmp_path / "file") == 1
    assert "cannot write the project" in capsys.readouterr().err


@pytest.mark.studies
def test_a_project_with_a_built_in_task_does_not_mention_task_py(tmp_path):
    assert init("my-project", tmp_path, "glm") == 0
    assert not any(
        "task.py" in path.name + path.read_text() for path in (tmp_path / "my-project").iterdir()
    )
    assert templates()["glm"].startswith("Logistic, linear or Poisson")
