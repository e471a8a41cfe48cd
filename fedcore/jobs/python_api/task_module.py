"""Write a task that a notebook or script defines as a module, for workers to import.

The module contains the source of the function and everything it uses, so errors point to readable
lines and the same file works in a container image. Values without a short literal, such as an array
of images, are pickled next to it.

The source may bind a name several times, for example in both branches of an ``if``. The object that
the caller holds decides which statement is written.
"""

from __future__ import annotations

import ast
import hashlib
import io
import pickle
import symtable
import sys
from pathlib import Path
from pkgutil import resolve_name
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from fedcore.jobs.python_api.definitions import Definitions
from fedcore.jobs.python_api.errors import TaskSourceError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MODULE = "notebook_task"
STRATEGY_MODULE = "notebook_strategy"
_HEAD = '"""Written by fedcore.run from a notebook or script."""\n'
_MAIN = "__main__"
_COMPREHENSIONS = {"listcomp", "setcomp", "dictcomp", "genexpr"}
_LITERALS = {int, float, bool, str, type(None), list, tuple, dict}
_SHORT = 20
"""Maximum length of a list that is written out."""


def task_module(
    task: Callable[..., object], written_to: str = MODULE
) -> tuple[str, dict[str, bytes]]:
    """Return the entrypoint of a task or strategy, and the files that its module consists of.

    There are no files if it can be imported already.

    Raises
    ------
    TaskSourceError
        The source of something that it uses is unknown, or a value cannot be pickled.
    """
    module = getattr(task, "__module__", _MAIN)
    name = getattr(task, "__qualname__", "")
    # The name of a lambda or a local function has a part in angle brackets.
    if module != _MAIN and all(map(str.isidentifier, name.split("."))):
        return f"{module}:{name}", {}
    source = _Source(vars(sys.modules[_MAIN]), written_to)
    name = source.add_task(task)
    return f"{written_to}:{name}", source.files


class _Source:
    """Collects what a task uses, in an order in which it can be executed."""

    def __init__(self, namespace: dict[str, Any], module: str) -> None:
        self._module = module
        self.files: dict[str, bytes] = {}
        self._namespace = namespace
        # IPython keeps the executed cells in In. A script is one cell.
        cells = namespace.get("In") or []
        if not cells and "__file__" in namespace:
            cells = [Path(namespace["__file__"]).read_text("utf-8")]
        self._definitions = Definitions(cells, namespace)
        self._imports: list[str] = []
        self._parts: list[str] = []
        self._added: set[str] = set()
        self._later: list[str] = []
        """Names that are only used inside functions, and so may be defined after them."""

    def add_task(self, task: Callable[..., object]) -> str:
        """Complete the files, and return the name of the task in the module."""
        name = getattr(task, "__name__", "")
        if self._namespace.get(name) is task:
            self._add(name)
        else:
            name = "entrypoint"
            self._add_value(name, task)
        while self._later:
            self._add(self._later.pop(0))
        unique_imports = dict.fromkeys(self._imports)
        head = "\n".join([_HEAD + self._definitions.future, *unique_imports])
        text = "\n\n".join([head, *self._parts])
        self.files[f"{self._module}.py"] = f"{text}\n".encode()
        return name

    def _add(self, name: str) -> None:
        """Add a global name, after whatever its definition needs."""
        if name in self._added or name not in self._namespace:
            return
        self._added.add(name)
        text = self._definitions.source(name, self._namespace[name])
        if text is None:
            self._add_value(name, self._namespace[name])
        elif text.startswith(("import ", "from ")):
            self._imports.append(text)
        else:
            table = symtable.symtable(self._definitions.future + text, MODULE, "exec")
            for used, at_once in _names(table, at_once=True):
                if at_once:
                    self._add(used)
                else:
                    self._later.append(used)
            self._parts.append(text)

    def _add_value(self, name: str, value: Any) -> None:
        """Add a value that has no source: as a literal, an import or a pickle."""
        if _is_short(value):
            self._parts.append(f"{name} = {value!r}")
            return
        if isinstance(value, ModuleType) and value.__name__ != _MAIN:
            self._imports.append(f"import {value.__name__} as {name}")
            return
        file = io.BytesIO()
        try:
            _Pickler(file, self._add_definition, self._module).dump(value)
        except TaskSourceError:
            raise
        except Exception as error:
            kind = type(value).__name__
            message = (
                f'the workers cannot be given "{name}" ({kind}), because they are separate '
                f"processes: {error}; create it in the task"
            )
            raise TaskSourceError(message) from error
        stem = name if self._module == MODULE else f"{self._module}-{name}"
        pickled = f"{stem}-{_checksum(value, self._add_definition)}.pickle"
        self.files[pickled] = file.getvalue()
        self._imports += ["import pathlib", "import pickle"]
        self._parts.append(
            f'{name} = pickle.loads(pathlib.Path(__file__).with_name("{pickled}").read_bytes())'
        )

    def _add_definition(self, value: type | FunctionType) -> None:
        """Add the function or class that a value refers to."""
        name = value.__qualname__
        root = name.partition(".")[0]
        current = self._namespace.get(root)
        is_local_or_lambda = "<" in name
        text = None if is_local_or_lambda else self._definitions.source(root, current)
        if text is None:
            hint = (
                "write it with def or class in a cell without %%magic, outside of other "
                "functions, or import it from a module"
            )
            raise TaskSourceError(
                f"the workers cannot be given {name}, because its source is unknown; {hint}"
            )
        # A cell that was run again has created a new object. That is fine if its source is equal.
        was_redefined = name == root and value is not current
        if was_redefined and self._definitions.source(root, value) != text:
            raise TaskSourceError(
                f"the workers cannot be given an earlier definition of {name}; create the values "
                "that use it again"
            )
        self._add(root)


def _names(table: symtable.SymbolTable, *, at_once: bool) -> Iterator[tuple[str, bool]]:
    """Yield each global name that some source uses, and whether executing the source needs it."""
    # The body of a function runs only when it is called. A comprehension runs at once.
    if table.get_type() == "function" and table.get_name() not in _COMPREHENSIONS:
        at_once = False
    for symbol in table.get_symbols():
        if symbol.is_global():
            yield symbol.get_name(), at_once
    for child in table.get_children():
        yield from _names(child, at_once=at_once)


def _is_short(value: Any) -> bool:
    """Return whether a value can be written as a short literal."""
    if isinstance(value, list | tuple | dict) and len(value) > _SHORT:
        return False
    if type(value) not in _LITERALS:
        return False
    try:
        literal = ast.parse(repr(value), mode="eval")
        # The text must be the same in every process.
        ordered = not any(isinstance(node, ast.Set) for node in ast.walk(literal))
        return ordered and bool(ast.literal_eval(literal) == value)
    except (ValueError, SyntaxError):
        return False


class _Pickler(pickle.Pickler):
    """Refers to functions and classes of the notebook by their names in the module."""

    def __init__(
        self,
        file: io.BytesIO,
        add_definition: Callable[[type | FunctionType], None],
        module: str = MODULE,
    ) -> None:
        super().__init__(file)
        self._module = module
        self._add_definition = add_definition

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type | FunctionType) and value.__module__ == _MAIN:
            self._add_definition(value)
            return resolve_name, (f"{self._module}:{value.__qualname__}",)
        return NotImplemented


class _StablePickler(_Pickler):
    """Writes the same bytes for a value in every process.

    Pickle itself includes the order of sets and the addresses of tensors.
    """

    def persistent_id(self, value: Any) -> Any:
        if type(value) in {set, frozenset}:
            return sorted(_checksum(item, self._add_definition) for item in value)
        torch = sys.modules.get("torch")
        if torch is not None and isinstance(value, torch.Tensor):
            dense = value.detach().cpu().to_dense()
            if dense.is_quantized:
                dense = dense.dequantize()
            data = dense.contiguous().flatten().view(torch.uint8).numpy()
            return f"{value.dtype} {list(value.shape)} {hashlib.sha256(data).hexdigest()}"
        return None


def _checksum(value: Any, add_definition: Callable[[type | FunctionType], None]) -> str:
    """Return a checksum of a value.

    It is part of the file's name, so that the module's source changes with the value.
    """
    file = io.BytesIO()
    _StablePickler(file, add_definition).dump(value)
    return hashlib.sha256(file.getbuffer()).hexdigest()[:12]
