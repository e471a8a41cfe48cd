"""Which files make up a project, and which of them a site's approval covers."""

import atexit
import importlib.util
import marshal
import os
import py_compile
import shutil
import site
import sys
from pathlib import Path

import pytest

from fedcore._util.files.project import project_files
from fedcore.client.options import WorkerOptions
from fedcore.federation.offers import Offer
from fedcore.federation.site import approved_files
from fedcore.federation.site.approved_files import (
    MAX_FILE_BYTES,
    read_approved_files,
    record_outputs,
)
from fedcore.federation.site.gate.gate import PolicyGate
from fedcore.tasks.project_lookup import find_project

FILES = {
    "own_task.py": "import helper",
    "helper.py": "STEP = 1",
    "src/train.py": "import near",
    "src/near.py": "",
    "conf/a.json": "[1]",
}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


@pytest.fixture
def project(tmp_path):
    return write(tmp_path / "project", FILES)


def checksum(folder, entrypoint="own_task:task"):
    return read_approved_files(entrypoint, folder).sha256


def names(folder):
    return {path.relative_to(folder).as_posix() for path in project_files(folder)}


def test_a_project_leaves_out_tools_runs_secrets_and_what_is_ignored(project):
    left_out = [
        ".git/x.py",
        "env/pyvenv.cfg",
        "env/lib/x.py",
        "__pycache__/x.pyc",
        "runs/a/runner.lock",
        "runs/a/job.yaml",
        ".env",
        "a.key",
    ]
    write(
        project, dict.fromkeys([*left_out, "data/a", "a.csv", "kept.csv", "src/b.txt", "b.txt"], "")
    )
    write(
        project,
        {".gitignore": "data/\n*.csv", ".fedcoreignore": "!kept.csv", "src/.gitignore": "*.txt"},
    )
    assert names(project) == {*FILES, "kept.csv", "b.txt"}


def test_links_are_followed_but_not_shipped_from_outside(project, tmp_path):
    (project / "alias.py").symlink_to("helper.py")
    (project / "src/loop").symlink_to(project)
    (project / "broken").symlink_to("nothing")
    assert names(project) == {*FILES, "alias.py"}
    (project / "lib").symlink_to(write(tmp_path / "outside", {"x.py": ""}))
    with pytest.raises(ValueError, match="outside the project"):
        project_files(project)
    assert "lib/x.py" in read_approved_files("own_task:task", project).digests


def test_a_script_is_looked_up_like_a_module(project, tmp_path, monkeypatch):
    assert find_project("src/train.py", project) == (project, (project / "src/train.py",))
    assert find_project("../helper.py", project / "src") is None
    assert checksum(None, "src/train.py") == ""
    monkeypatch.syspath_prepend(project)
    assert find_project("src/train.py", tmp_path).folder == project


@pytest.mark.parametrize("entrypoint", ["own_task:task", "src/train.py"])
@pytest.mark.parametrize(
    "name",
    [
        "helper.py",
        "conf/a.json",
        "new.txt",
        "ignored/a.py",
        ".hidden/a.py",
        "helper.so",
        "json.pyc",
        "env/__init__.py",
        "run/a.py",
    ],
)
def test_the_checksum_follows_every_file_and_all_code(project, entrypoint, name):
    write(project, {".gitignore": "ignored/\n*.so\n*.pyc", "env/pyvenv.cfg": "", "run/.lock": ""})
    before = checksum(project, entrypoint)
    assert checksum(write(project, {name: "other"}), entrypoint) != before


def test_equal_projects_have_equal_checksums(project, tmp_path):
    other = shutil.copytree(project, tmp_path / "other")
    py_compile.compile(other / "helper.py", doraise=True)
    write(
        other,
        {
            "model.pt": "",
            "table.csv": "x" * (MAX_FILE_BYTES + 1),
            ".venv/pyvenv.cfg": "",
            ".venv/lib/a.py": "",
            "job.yaml": "",
        },
    )
    assert checksum(other) == checksum(project)
    assert read_approved_files("own_task:task", other).left_out == {
        "model.pt": "checkpoint",
        "table.csv": "large file",
    }


@pytest.mark.parametrize("mode", py_compile.PycInvalidationMode)
def test_bytecode_that_differs_from_its_source_changes_the_checksum(project, mode):
    before = checksum(project)
    cached = Path(py_compile.compile(project / "helper.py", invalidation_mode=mode))
    assert checksum(project) == before
    header = cached.read_bytes()[:16]
    cached.write_bytes(header + marshal.dumps(compile("STEP = 100", "helper.py", "exec")))
    spec = importlib.util.spec_from_file_location("helper", project / "helper.py")
    assert 100 in spec.loader.get_code("helper").co_consts, "Python would run it"
    assert checksum(project) != before


def test_unchanged_files_are_not_read_again(project, monkeypatch):
    before = checksum(project)
    monkeypatch.setattr(approved_files, "hash_file", None)
    assert checksum(project) == before


@pytest.mark.parametrize("killed", [False, True])
def test_outputs_do_not_change_the_checksum(project, monkeypatch, killed):
    at_exit, locks, lock_file = [], [], approved_files.lock_file
    monkeypatch.setattr(atexit, "register", at_exit.append)
    monkeypatch.setattr(
        approved_files, "lock_file", lambda path: locks.append(lock_file(path)) or locks[-1]
    )
    before = read_approved_files("src/train.py", project)
    record_outputs(before)
    assert checksum(write(project, {"out/metrics.json": "1"})) == before.sha256
    assert checksum(write(project, {"conf/a.json": "[1, 2]"})) != before.sha256, (
        "an input is no output"
    )
    assert checksum(write(project, {"conf/a.json": "[1]", "out/new.py": ""})) != before.sha256, (
        "nor is code"
    )
    (project / "out/new.py").unlink()
    write(project, {"last.txt": ""})
    os.close(locks[0]) if killed else at_exit[0]()
    assert checksum(write(project, {"out/metrics.json": "22"})) == before.sha256
    assert checksum(write(project, {"conf/b.json": ""})) != before.sha256, "no worker is running"


def test_an_installed_distribution_is_covered_as_a_whole(tmp_path, monkeypatch):
    own = {"own_a/__init__.py": "", "own_a/layers.json": "", "own_b.py": ""}
    record = "\n".join(f"{name},," for name in [*own, "../../bin/own", "own-1.dist-info/RECORD"])
    packages = write(
        tmp_path / "site-packages", {**own, "stranger.py": "", "own-1.dist-info/RECORD": record}
    )
    monkeypatch.syspath_prepend(packages)
    installed = read_approved_files("own_a:task")
    assert installed.digests.keys() == own.keys()
    assert checksum(write(tmp_path / "src", own), "own_a:task") == installed.sha256, (
        "as in an editable installation"
    )


def test_an_editable_distribution_is_covered_in_all_its_folders(tmp_path, monkeypatch):
    packages = write(
        tmp_path / "site-packages", {"own-1.dist-info/top_level.txt": "own_a\nown_b\n"}
    )
    monkeypatch.setattr(site, "getsitepackages", lambda: [str(packages)])
    monkeypatch.syspath_prepend(write(tmp_path / "a", {"own_a.py": ""}))
    monkeypatch.syspath_prepend(write(tmp_path / "b", {"own_b/__init__.py": ""}))
    assert read_approved_files("own_a:task").digests.keys() == {"own_a.py", "own_b/__init__.py"}


def test_a_site_may_live_in_the_project_and_is_told_what_has_changed(stepped_site, monkeypatch):
    project = write(
        stepped_site.folder, {"own_task.py": "from support.drift_task import task", "helper.py": ""}
    )
    monkeypatch.syspath_prepend(project)
    clean = checksum(
        write(
            project.with_name(f"{project.name} copy"),
            {name: (project / name).read_text() for name in ("own_task.py", "helper.py")},
        )
    )
    rule = "{name: study, entrypoint: 'own_task:task', limits: {epochs: 1, rounds: 1}}"
    policy = (
        f"{{datasets: {{own: {{path: data}}}}, jobs: [{rule}], audit: audit.jsonl, ownFiles: "
        "[notes.txt]}"
    )
    write(project, {"site.yaml": policy, "clinic.key": "", "data/a.csv": "", "notes.txt": ""})
    terms = {
        "entrypoint": "own_task:task",
        "parameters": {},
        "rounds": 1,
        "epochs": 1,
        "algorithm": "fedavg",
    }
    offer = Offer(uid="u", name="study", coordinator_key="k", indexes=(0,), **terms)
    stepped_site.offer(offer)
    job, state_dir = stepped_site.approve(), stepped_site.state_dir
    del sys.modules["own_task"]  # the trial has imported it
    given = {
        "policy": state_dir / job.id / "policy.json",
        "site_dir": state_dir,
        "job": "study",
        "state_dir": state_dir,
    }
    worker = PolicyGate(
        WorkerOptions(coordinator="http://localhost:1", entrypoint="own_task:task", **given)
    )
    worker.check_code()
    assert (job.state, job.code_sha256, worker.code_sha256) == ("approved", clean, clean)

    write(project, {"helper.py": "STEP = 100", "extra.py": ""})
    job = stepped_site.offer(offer)
    assert (job.state, job.why.partition(": ")[2]) == (
        "waiting",
        "extra.py added, helper.py changed",
    )


def test_the_project_of_a_flower_app_is_the_app(project):
    assert checksum(project, "fedcore.integrations.flower.task:client_app") == ""
    write(project, {"pyproject.toml": "[tool.flwr.app]", ".gitignore": "*.toml"})
    assert read_approved_files(
        "fedcore.integrations.flower.task:client_app", project
    ).digests.keys() == {*FILES, "pyproject.toml"}
