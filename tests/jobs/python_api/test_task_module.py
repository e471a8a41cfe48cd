"""The module of a notebook's task works in another process, whatever the order in which its cells
were executed.
"""

import functools
import subprocess
import sys
import types

import pytest

from fedcore.jobs.python_api.errors import TaskSourceError
from fedcore.jobs.python_api.task_module import task_module


@pytest.fixture
def execute(monkeypatch):
    """Execute cells as a notebook does, and return its variables."""

    def execute_cells(*cells):
        notebook = types.ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", notebook)
        vars(notebook)["In"] = ["", *cells]
        for cell in cells:
            exec(cell, vars(notebook))
        return vars(notebook)

    return execute_cells


def call(task, folder):
    """Call a task in another process, and return what it prints."""
    entrypoint, files = task_module(task)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    code = f"from pkgutil import resolve_name; print(resolve_name({entrypoint!r})(3))"
    done = subprocess.run([sys.executable, "-c", code], cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.long
@pytest.mark.parametrize(
    ("cells", "result"),
    [
        pytest.param(
            ["K = 2", "def half(x): return x / K", "def task(x): return half(x)"],
            "1.5",
            id="functions and constants",
        ),
        pytest.param(
            ["K = 2", "def task(x): return x + K", "K = 5"], "8", id="the last value counts"
        ),
        pytest.param(
            ["def f(x): return x", "def task(x): return f(x)", "def f(x): return -x"],
            "-3",
            id="the last definition counts",
        ),
        pytest.param(
            ["def f(x): return x", "def task(x): return f(x)", "f = abs"],
            "3",
            id="a function replaced by a value",
        ),
        pytest.param(
            [
                "class A: n = 1",
                "class B(A): pass",
                "class A: n = 1",
                "def task(x): return x + B().n",
            ],
            "4",
            id="base executed again",
        ),
        pytest.param(
            [
                "class Node:\n    def leaf(self): return Leaf()\nclass Leaf(Node): n = 4",
                "def task(x): return x + Node().leaf().n",
            ],
            "7",
            id="classes that need each other",
        ),
        pytest.param(
            [
                "import xml.dom",
                "import xml.sax",
                "def task(x): return xml.dom.__name__ + xml.sax.__name__",
            ],
            "xml.domxml.sax",
            id="parts",
        ),
        pytest.param(
            [
                "import math as m, os",
                "from math import floor",
                "def task(x): return floor(m.pi) + x",
            ],
            "6",
            id="imports",
        ),
        pytest.param(
            [
                "if True:\n    def f(x): return x + 1\nelse:\n    def f(x): return x - 1",
                "def task(x): return f(x)",
            ],
            "4",
            id="first branch",
        ),
        pytest.param(
            [
                "if True:\n    def f(x, n=1): return x + n\nelse:\n    def f(x, n=2): return x + n",
                "def task(x): return f(x)",
            ],
            "4",
            id="branches that differ in a default",
        ),
        pytest.param(
            [
                (
                    "if True:\n    class A:\n        def f(_): return 1\nelse:\n    class A:\n"
                    "        def f(_): return 2"
                ),
                "def task(x): return A().f()",
            ],
            "1",
            id="branches with classes",
        ),
        pytest.param(
            ["if True:\n    class A: n = 1\nelse:\n    class A: n = 2", "def task(x): return A.n"],
            "1",
            id="class constants",
        ),
        pytest.param(
            [
                (
                    "from functools import cache\nif True:\n    @cache\n    def f(x): return 1\n"
                    "else:\n    @cache\n    def f(x): return 2"
                ),
                "def task(x): return f(x)",
            ],
            "1",
            id="branches with decorators",
        ),
        pytest.param(
            [
                "def f(x): return x",
                "if False:\n    def f(x): return -x",
                "def task(x): return f(x)",
            ],
            "3",
            id="branch not taken",
        ),
        pytest.param(
            ["def f(x): return x\nif False:\n    f = abs", "def task(x): return f(-x)"],
            "-3",
            id="assignment not executed",
        ),
        pytest.param(
            [
                "try:\n    import math as m\nexcept ImportError:\n    import cmath as m",
                "def task(x): return m.__name__",
            ],
            "math",
            id="fallback not imported",
        ),
        pytest.param(
            ["import math\nm = math", "def task(x): return m.floor(x)"], "3", id="alias of a module"
        ),
        pytest.param(
            ["from math import *", "def task(x): return floor(pi) + x"], "6", id="star import"
        ),
        pytest.param(
            [
                "try:\n    import no_such_library as m\nexcept ImportError:\n    import math as m",
                "def task(x): return m.floor(x)",
            ],
            "3",
            id="try",
        ),
        pytest.param(
            [
                "def twice(f): return lambda x: 2 * f(x)",
                "@twice\ndef inner(x): return x",
                "def task(x): return inner(x)",
            ],
            "6",
            id="decorator",
        ),
        pytest.param(
            ["def double(x): return 2 * x", "def task(x, f=double): return f(x)"],
            "6",
            id="default of an argument",
        ),
        pytest.param(
            [
                "def f(x): return x",
                "class T:\n    n = [f(i) for i in range(3)]",
                "def task(x): return x + T.n[2]",
            ],
            "5",
            id="class body",
        ),
        pytest.param(
            ["from __future__ import annotations\ndef task(x: Unknown): return x"],
            "3",
            id="annotations that are not evaluated",
        ),
        pytest.param(
            ["x = open", "y = 1", "def task(x): return [y for y in [x]][0]"],
            "3",
            id="names of its own",
        ),
        pytest.param(
            [
                "import numpy as np",
                "table = np.arange(50)",
                "def task(x): return table[x] + len(table)",
            ],
            "53",
            id="array",
        ),
        pytest.param(
            [
                "class Site:\n    def __init__(self, n): self.n = n",
                "sites = [Site(n) for n in range(5)]",
                "def task(x): return sites[x].n",
            ],
            "3",
            id="objects of the notebook's classes",
        ),
    ],
)
def test_a_task_brings_all_that_it_uses(execute, tmp_path, cells, result):
    namespace = execute(*cells)
    assert call(namespace["task"], tmp_path) == result


@pytest.mark.long
def test_a_partial_function(execute, tmp_path):
    namespace = execute("def add(n, x): return n + x")
    assert call(functools.partial(namespace["add"], 4), tmp_path) == "7"


@pytest.mark.long
def test_a_script_and_a_task_from_a_module(execute, tmp_path):
    script = "N = 4\ndef task(x):\n    return x + N\n"
    namespace = execute(script)
    del namespace["In"]
    (tmp_path / "script.py").write_text(script)
    namespace["__file__"] = str(tmp_path / "script.py")
    assert call(namespace["task"], tmp_path) == "7"
    assert task_module(functools.reduce) == ("_functools:reduce", {})


@pytest.mark.parametrize(
    ("made", "other"),
    [
        ("np.arange(3)", "np.arange(1, 4)"),
        ("{'a': {0, 8}}", "{'a': {0, 9}}"),
        ("[__import__('torch').ones(2)]", "[__import__('torch').zeros(2)]"),
    ],
)
def test_the_module_changes_only_if_a_value_does(execute, made, other):
    sources, kept = [], []
    for value in (made, made.replace("0, 8", "8, 0"), other):
        # At different addresses.
        kept.append(execute("import numpy as np", f"value = {value}", "def task(x): return value"))
        sources.append(task_module(kept[-1]["task"])[1]["notebook_task.py"])
    assert sources[0] == sources[1] != sources[2]


def test_the_module_can_be_read(execute):
    text = "def task(context):\n    # of this worker\n    return np.ones(SIZE)"
    namespace = execute("import numpy as np\nimport sys", "SIZE = (3, 2)", text)
    (module,) = task_module(namespace["task"])[1].values()
    assert module.decode().splitlines()[2:] == [
        "import numpy as np",
        "",
        *text.splitlines(),
        "",
        "SIZE = (3, 2)",
    ]


@pytest.mark.parametrize(
    ("cells", "words"),
    [
        pytest.param(
            [
                "if True:\n    class A(int): pass\nelse:\n    class A(str): pass",
                "def task(x): return A(x)",
            ],
            "A, .* unclear",
            id="ambiguous",
        ),
        pytest.param(
            ["def f(x): return x\nold = f", "def f(x): return -x", "def task(x): return old(x)"],
            "earlier definition of f",
            id="replaced",
        ),
        pytest.param(
            ["def task(x): return x", "exec('def task(x): return -x')"],
            "task, because its source is unknown",
            id="defined by a magic",
        ),
        pytest.param(["task = lambda x: x"], "source is unknown", id="lambda"),
        pytest.param(
            ["def make():\n    def task(x): return x\n    return task", "task = make()"],
            "outside of other functions",
            id="inner",
        ),
        pytest.param(
            ["import threading", "lock = threading.Lock()", "def task(x): return lock"],
            '"lock" .lock., .*create it in the task',
            id="lock",
        ),
    ],
)
def test_names_objects_that_cannot_be_sent_to_workers(execute, cells, words):
    with pytest.raises(TaskSourceError, match=words):
        task_module(execute(*cells)["task"])
