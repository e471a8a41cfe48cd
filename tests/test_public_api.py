"""The public API is documented in numpydoc's format, and the documentation and the examples use
nothing else.
"""

import doctest
import inspect
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from pydantic import BaseModel

from fedcore._util.installation import list_own_packages
from fedcore.tasks.entrypoint import CHECK

REPOSITORY = Path(__file__).parents[1]
PACKAGES = list_own_packages()
OVERVIEWS = "".join(import_module(name).__doc__ for name in PACKAGES)
PUBLIC_MODULES = [*PACKAGES, *re.findall(r"^- `(fedcore\w*\.[\w.]+)`", OVERVIEWS, re.MULTILINE)]
MODULES_WITH_EXAMPLES = [
    ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
    for package in PACKAGES.values()
    for path in sorted(package.rglob("*.py"))
    if ">>> " in path.read_text()
]


def sections(docstring):
    """Return the text of each section by its title."""
    _, *parts = re.split(r"^(\w[\w ]*)\n-+\n", docstring, flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def undocumented(documented):
    """Return the parameters of a function or class that its docstring does not describe, and
    ``return`` for its result.
    """
    docstring = inspect.cleandoc(documented.__doc__ or "")
    found = sections(docstring)
    entries = re.findall(
        r"^([\w*, ]+?)(?: : .+)?\n    \S",
        found.get("Parameters", "") + found.get("Attributes", ""),
        re.MULTILINE,
    )
    described = {name.strip(" *") for entry in entries for name in entry.split(",")}
    names = [
        name
        for name in parameters(documented)
        if name not in {"self", "cls"} and not name.startswith("_")
    ]
    missing = [name for name in names if name not in described]
    if not inspect.isclass(documented) and inspect.signature(documented).return_annotation not in {
        None,
        "None",
    }:
        is_getter = not names and docstring.startswith("Return ")
        if not (is_getter or "Returns" in found or "Yields" in found):
            missing.append("return")
    return missing


def parameters(documented):
    if not inspect.isclass(documented):
        return list(inspect.signature(documented).parameters)
    if issubclass(documented, BaseModel):
        return list(documented.model_fields)
    # An inherited one is documented in the base class.
    constructor = vars(documented).get("__init__")
    return (
        [] if constructor is None or constructor.__module__ == "typing" else parameters(constructor)
    )


def public_callables(module):
    """Yield the name and the object of each function, class and method.

    A method that overrides another shares its documentation.
    """
    for name in module.__all__:
        member = getattr(module, name)
        if inspect.isclass(member):
            yield name, member
            for method_name, method in inspect.getmembers(member, inspect.isroutine):
                is_inherited = any(hasattr(base, method_name) for base in member.__bases__)
                if not (is_inherited or method_name.startswith("_") or method_name == CHECK):
                    yield f"{name}.{method_name}", method
        elif inspect.isroutine(member):
            yield name, member


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_public_callables_document_their_parameters_and_results(module):
    missing = {
        name: undocumented(member) for name, member in public_callables(import_module(module))
    }
    assert missing
    assert {name: parts for name, parts in missing.items() if parts} == {}


@pytest.mark.parametrize("module", [*PACKAGES, "fedcore.tasks", "fedcore.strategy"])
def test_the_overview_of_a_module_lists_its_names(module):
    module = import_module(module)
    assert [name for name in module.__all__ if f"`{name}`" not in module.__doc__] == []


@pytest.mark.parametrize("module", MODULES_WITH_EXAMPLES)
def test_examples_in_docstrings(module, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    public = {name for one in PUBLIC_MODULES for name in import_module(one).__all__}
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.NORMALIZE_WHITESPACE)
    for test in doctest.DocTestFinder().find(import_module(module)):
        if test.name.removeprefix(f"{module}.").partition(".")[0] in public:
            # Users paste these examples, so they must import what they need.
            test.globs = {"__name__": "__main__"}
        runner.run(test)
    assert runner.tries > 0
    assert runner.failures == 0


@pytest.mark.studies
def test_documentation_and_examples_import_only_public_names():
    patterns = [
        "README.md",
        "docs/**/*.md",
        "examples/**/*.py",
        "examples/*.ipynb",
        "fedcore/cli/templates/**/*.py",
        "studies/*/cli/templates/**/*.py",
    ]
    imported = {
        f"{module}.{name.strip()}"
        for pattern in patterns
        for path in REPOSITORY.glob(pattern)
        for module, names in re.findall(
            r"from (fedcore[\w.]*) import \(?([\w, ]+)", path.read_text()
        )
        for name in names.split(",")
    }
    public = {
        *PUBLIC_MODULES,
        *(
            f"{module}.{name}"
            for module in PUBLIC_MODULES
            for name in import_module(module).__all__
        ),
    }
    assert "fedcore.tasks.TorchTask" in imported
    assert imported - public == set()


@pytest.mark.long
def test_public_modules_do_not_import_torch():
    code = f"import sys, {', '.join(PUBLIC_MODULES)}; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
