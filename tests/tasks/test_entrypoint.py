"""Tests that each mistake in an entrypoint has a message that explains it."""

import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from fedcore.tasks import Context
from fedcore.tasks.entrypoint import load_entrypoint
from fedcore.tasks.entrypoint_check import check_entrypoint
from fedcore.tasks.errors import EntrypointError

MODULES = {
    "good_task.py": (
        "def task(context):\n    return context\nNUMBER = 3\nclass Holder:\n    make = task\n"
    ),
    "needs_task.py": "import os\nimport no_such_library\n",
    "needs_torch_task.py": "raise ModuleNotFoundError(\"No module named 'torch'\", name='torch')\n",
    "raises_task.py": "raise KeyError('weights')\n",
    "exits_task.py": "raise SystemExit(7)\n",
    "typo_task.py": "def task(:\n",
    "lazy_task.py": (
        "def __getattr__(name):\n    if name == 'task':\n        import no_such_library\n"
        "    raise AttributeError(name)\n"
    ),
    "broken_lazy_task.py": "import os\ndef __getattr__(name):\n    return os.no_such_function\n",
}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    for name, text in MODULES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield tmp_path
    for name in MODULES:
        sys.modules.pop(name.removesuffix(".py"), None)


@pytest.mark.parametrize(
    ("entrypoint", "words"),
    [
        pytest.param("good_task", ["invalid entrypoint", "MODULE:ATTRIBUTE"], id="no colon"),
        pytest.param("good_task:", ["invalid entrypoint"], id="no attribute"),
        pytest.param("my task:task", ["invalid entrypoint"], id="not an identifier"),
        pytest.param(
            "absent.task:task",
            ["cannot import", "No module named 'absent'", "searched {folder} and the Python path"],
            id="module missing",
        ),
        pytest.param(
            "good_task.inner:task",
            ["No module named 'good_task.inner'", "not a package"],
            id="not a package",
        ),
        pytest.param(
            "needs_task:task",
            ["needs_task.py:2", 'needs "no_such_library"', "not installed"],
            id="imported module missing",
        ),
        pytest.param(
            "needs_torch_task:task",
            ["needs_torch_task.py:1", "pip install torch"],
            id="torch missing",
        ),
        pytest.param(
            "raises_task:task", ["raises_task.py:1", "KeyError", "weights"], id="module raises"
        ),
        pytest.param("exits_task:task", ["exits_task.py:1", "SystemExit", "7"], id="module exits"),
        pytest.param("typo_task:task", ["typo_task.py:1", "SyntaxError"], id="syntax error"),
        pytest.param(
            "good_task:tsk",
            ["good_task.py", 'no attribute "tsk"', 'did you mean "task"'],
            id="similar attribute",
        ),
        pytest.param("good_task:zzzz", ['no attribute "zzzz"'], id="attribute missing"),
        pytest.param(
            "good_task:Holder.mak",
            ['no attribute "mak"', 'did you mean "make"'],
            id="attribute of a class missing",
        ),
        pytest.param("good_task:NUMBER", ["of type int", "must be a callable"], id="not callable"),
        pytest.param(
            "lazy_task:task",
            ["lazy_task.py:3", 'needs "no_such_library"'],
            id="lazily imported module missing",
        ),
        pytest.param(
            "lazy_task:other", ['no attribute "other"'], id="unknown to the module's __getattr__"
        ),
        pytest.param(
            "broken_lazy_task:task",
            ["broken_lazy_task.py:3", "AttributeError", "no_such_function"],
            id="bug in the module's __getattr__",
        ),
    ],
)
def test_load_entrypoint_explains_mistakes(folder, entrypoint, words):
    with pytest.raises(EntrypointError) as caught:
        load_entrypoint(entrypoint, folder)
    for word in words:
        assert word.format(folder=folder) in str(caught.value)


@pytest.mark.parametrize(
    "statement",
    [
        "float(row)",
        "raise SystemExit(row)",
        "raise KeyboardInterrupt(row)",
        "raise EntrypointError(row, row)",
        "raise ModuleNotFoundError(row, name=row)",
        "importlib.import_module(row)",
        "raise SyntaxError(row, (row, 1, 1, row))",
        "compile('1x', row, 'eval')",
    ],
)
def test_the_text_of_an_error_is_only_in_the_detail(folder, statement):
    text = (
        "import importlib\nfrom fedcore.tasks.errors import EntrypointError\n"
        f"row = '-'.join(['patient', '7'])\n{statement}\n"
    )
    (folder / "raises_task.py").write_text(text)
    with pytest.raises(EntrypointError) as caught:
        load_entrypoint("raises_task:task", folder)
    assert re.fullmatch(
        r'cannot import "raises_task": .*/raises_task.py:4 raised \w+', caught.value.message
    )
    assert "patient-7" in caught.value.detail or "1x" in statement


@pytest.mark.parametrize("entrypoint", ["good_task:task", "good_task:Holder.make"])
def test_load_entrypoint_searches_the_folder_first(folder, entrypoint):
    assert load_entrypoint(entrypoint, folder)("context") == "context"
    assert sys.path[0] == str(folder)


def test_load_entrypoint_without_a_folder_does_not_change_the_path():
    before = list(sys.path)
    assert load_entrypoint("fedcore.tasks.mnist:numpy_task").__name__ == "numpy_task"
    assert sys.path == before


@pytest.mark.long
def test_check_entrypoint_does_not_import_the_module_here(folder):
    assert check_entrypoint("good_task:task", folder) is None
    assert "good_task" not in sys.modules


@pytest.mark.long
def test_check_entrypoint_returns_the_message(folder):
    message = check_entrypoint("needs_task:task", folder).message
    assert 'needs "no_such_library"' in message
    assert "needs_task.py:2" in message


@pytest.mark.long
def test_check_entrypoint_survives_a_crash_long_output_and_a_module_that_hangs(folder, capsys):
    (folder / "crash_task.py").write_text(
        "import os, sys\nprint('almost there', file=sys.stderr, flush=True)\nos._exit(9)\n"
    )
    (folder / "chatter_task.py").write_text("print('ok' * 100_000)\ndef task(context): ...\n")
    (folder / "sleep_task.py").write_text("import threading\nthreading.Event().wait()\n")
    assert "exit code 9: almost there" in check_entrypoint("crash_task:task", folder).message
    assert check_entrypoint("chatter_task:task", folder) is None
    assert check_entrypoint("sleep_task:task", folder, timeout=0.5) is None
    assert "importing it takes longer than 0.5 s" in capsys.readouterr().err


CHECKED = """
from fedcore.tasks import InvalidParameterError, checked_by

def check(context):
    if context.data_dir is not None or context.replicas != 3:
        raise InvalidParameterError("size", context.parameters["size"], "small", f"too big for {context.data_dir}")

@checked_by(check)
def task(context): ...
"""  # noqa: E501


@pytest.mark.long
def test_check_entrypoint_with_a_context_makes_the_tasks_own_check(folder):
    (folder / "checked_task.py").write_text(CHECKED)
    context = Context(0, 3, 0, {"size": "x" * 200_000})
    assert check_entrypoint("checked_task:task", folder) is None
    assert check_entrypoint("checked_task:task", folder, context=context) is None
    assert check_entrypoint("good_task:task", folder, context=context) is None
    wrong = check_entrypoint(
        "checked_task:task", folder, context=replace(context, data_dir=Path("/data"))
    )
    assert wrong.describe() == "spec.task.parameters.size: too big for /data; allowed: small"


@pytest.mark.parametrize("module", ["pytest", "numpy.linalg"])
def test_an_installed_module_is_not_used_in_place_of_the_projects(tmp_path, monkeypatch, module):
    monkeypatch.syspath_prepend(tmp_path)
    (file := tmp_path / f"{module.replace('.', '/')}.py").parent.mkdir(exist_ok=True)
    file.write_text("def task(context): ...")
    with pytest.raises(EntrypointError, match="an installed module is also named"):
        load_entrypoint(f"{module}:task", tmp_path)


@pytest.mark.parametrize(
    "statement", ["from fedcore.tasks import Parameters", "import fedcore.analyses.network"]
)
def test_a_name_that_fedcore_lacks_points_to_the_upgrade_steps(folder, statement):
    (folder / "outdated_task.py").write_text(statement)
    with pytest.raises(EntrypointError, match="upgrade steps"):
        load_entrypoint("outdated_task:task", folder)


def test_an_entrypoint_that_fedcore_lacks_points_to_the_upgrade_steps():
    with pytest.raises(EntrypointError, match="upgrade steps"):
        load_entrypoint("fedcore.analyses.network:task", None)
