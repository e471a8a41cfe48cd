"""Which files identify a project's code."""

import site

import pytest

from fedcore.tasks import code_digest
from fedcore.tasks.code_digest import hash_code, hash_imported_code

FILES = {
    "own_task.py": "import numpy, fedcore, own_helper, own_data",
    "own_helper.py": "",
    "own_unused.py": "",
    "own_data/table.csv": "",
    "src/train.py": "import near, own_helper",
    "src/near.py": "",
    "fedcore/train.py": "import own_helper",
    "pyproject.toml": (
        '[tool.flwr.app.components]\nclientapp = "own_task:app"\nserverapp = "own_server.main:app"'
    ),
    "own_server/main.py": "",
    "own_server/strategy.py": "",
}
APP = {
    "pyproject.toml",
    "own_task.py",
    "own_helper.py",
    "own_server/main.py",
    "own_server/strategy.py",
}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


@pytest.mark.parametrize(
    ("entrypoint", "names"),
    [
        pytest.param("own_task:task", {"own_task.py", "own_helper.py"}, id="module"),
        pytest.param("src/train.py", {"src/train.py", "src/near.py", "own_helper.py"}, id="script"),
        pytest.param(
            "fedcore/train.py",
            {"fedcore/train.py", "own_helper.py"},
            id="script in a folder named fedcore",
        ),
        pytest.param("fedcore.integrations.flower.task:client_app", APP, id="Flower's ClientApp"),
        pytest.param(
            "fedcore.integrations.flower.strategy:StockFedAvg", APP, id="Flower's ServerApp"
        ),
        pytest.param("missing:task", set(), id="not found"),
    ],
)
def test_an_edit_shows_exactly_if_the_file_is_imported(tmp_path, entrypoint, names):
    before = hash_code(entrypoint, write(tmp_path, FILES))
    after = hash_code(
        entrypoint, write(tmp_path, {name: f"{text}\n# edited" for name, text in FILES.items()})
    )
    assert before.keys() == {name for name in after if after[name] != before[name]} == names


def test_folders_that_are_not_imported_are_not_listed(tmp_path, monkeypatch):
    monkeypatch.setattr(code_digest, "walk_project", None)
    assert hash_code("own_task:task", write(tmp_path, FILES))


def test_a_generated_module_depends_on_the_project_and_not_on_libraries(tmp_path):
    source = b"import json, numpy\nfrom fedcore.tasks import Trained\nfrom own_task import task"
    assert hash_imported_code(source, write(tmp_path, FILES)).keys() == {
        "own_task.py",
        "own_helper.py",
    }


def test_an_editable_distribution_counts_in_all_its_folders(tmp_path, monkeypatch):
    packages = write(
        tmp_path / "site-packages", {"own-1.dist-info/top_level.txt": "own_a\nown_b\n"}
    )
    monkeypatch.setattr(site, "getsitepackages", lambda: [str(packages)])
    monkeypatch.syspath_prepend(write(tmp_path / "a", {"own_a.py": "import own_b"}))
    monkeypatch.syspath_prepend(write(tmp_path / "b", {"own_b/__init__.py": ""}))
    assert hash_code("own_a:task").keys() == {"own_a.py", "own_b/__init__.py"}
