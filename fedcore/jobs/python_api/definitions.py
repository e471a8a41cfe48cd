"""Find the statement of a notebook or script that created an object.

Reading the source is not enough: a branch may not have run, and a cell may have failed. So each
``import``, ``def`` and ``class`` of a name is compared with the object that the name holds.
"""

from __future__ import annotations

import ast
import sys
import warnings
from collections import defaultdict
from contextlib import suppress
from functools import cache
from textwrap import dedent
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.jobs.python_api.errors import TaskSourceError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_MISSING = object()


class _Definition(NamedTuple):
    node: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
    text: str
    lines: range
    """Numbers of its lines in the cell, including those of its decorators."""
    cell: ast.Module
    statement: ast.stmt
    """The top-level statement of the cell that contains the definition."""


class Definitions:
    """The imports and definitions of a notebook or script.

    Parameters
    ----------
    cells : iterable of str
        Source of the cells in the order of their execution; a script is one cell.
    namespace : dict
        The global variables that they have produced.
    """

    def __init__(self, cells: Iterable[str], namespace: dict[str, Any]) -> None:
        self.future = ""
        """The ``__future__`` import, if there is one."""
        self._namespace = namespace
        self._imports: dict[str, list[ast.Import | ast.ImportFrom]] = defaultdict(list)
        """The imports that bind each name, reduced to that name."""
        self._definitions: dict[str, list[_Definition]] = defaultdict(list)
        self._reassigned: set[str] = set()
        self._compile = cache(_compile)
        for text in cells:
            with suppress(SyntaxError):  # such a cell was never executed
                cell = ast.parse(text)
                lines = text.splitlines()
                for statement in cell.body:
                    self._visit(statement, lines, cell, statement)

    def source(self, name: str, value: Any) -> str | None:
        """Return the import or definition that binds ``name`` to ``value``, or None.

        Raises
        ------
        TaskSourceError
            Several different definitions could have created the value.
        """
        # Several imports may be needed, such as `import a.b` and `import a.c` for the name a.
        imports = [ast.unparse(node) for node in self._imports[name] if _is_imported(node, value)]
        if imports:
            return "\n".join(dict.fromkeys(imports))

        # Find the definitions that compile to the value's code.
        codes = [
            code
            for code in _codes_of(value, self._namespace, set())
            if code.co_qualname.partition(".")[0] == name
        ]
        matches = [
            definition
            for definition in self._definitions[name]
            if self._fits(definition, value, codes)
        ]
        if not matches:
            return None

        # Break ties by the line numbers in the code, then by class attributes. A criterion that
        # no definition meets is ignored.
        matches = [match for match in matches if _spans(match, codes)] or matches
        matches = [match for match in matches if _has_constants(match.node, value)] or matches
        # Of those that remain, the latest cell has replaced the others.
        latest_cell = matches[-1].cell
        texts = {match.text for match in matches if match.cell is latest_cell}
        if len(texts) > 1:
            raise TaskSourceError(
                f"the workers cannot be given {name}, because it is unclear which definition is "
                "in use; remove the others"
            )
        return texts.pop()

    def _fits(self, definition: _Definition, value: Any, codes: list[CodeType]) -> bool:
        """Return whether a definition may have created a value whose functions have this code."""
        node = definition.node
        if node.decorator_list:
            # A decorator may return anything, so the value is no proof.
            is_plausible = node.name not in self._reassigned
        elif isinstance(node, ast.ClassDef):
            is_local_class = isinstance(value, type) and value.__module__ == "__main__"
            is_plausible = is_local_class and value.__qualname__ == node.name
        else:
            is_plausible = isinstance(value, FunctionType) and value.__code__ in codes
        if not is_plausible:
            return False

        # Python compiles a script as a whole and IPython statement by statement, which can give
        # different bytecode.
        compiled = self._compile(definition.cell) + self._compile(definition.statement)
        signatures = {signature for line, signature in compiled if line in definition.lines}
        return all(_signature(code) in signatures for code in codes)

    def _visit(
        self, node: ast.AST, lines: list[str], cell: ast.Module, statement: ast.stmt
    ) -> None:
        """Record the imports, definitions and assignments of global names in a node."""
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                start = node.decorator_list[0].lineno if node.decorator_list else node.lineno
                end = node.end_lineno or start
                text = dedent("\n".join(lines[start - 1 : end]))
                definition = _Definition(node, text, range(start, end + 1), cell, statement)
                self._definitions[node.name].append(definition)
                self._reassigned.discard(node.name)
            case ast.Import():
                for alias in node.names:
                    name = alias.asname or alias.name.partition(".")[0]
                    self._imports[name].append(ast.Import([alias]))
            case ast.ImportFrom(module="__future__"):
                self.future = ast.unparse(node) + "\n"
            case ast.ImportFrom():
                for alias in node.names:
                    name = alias.asname or alias.name
                    self._imports[name].append(ast.ImportFrom(node.module, [alias], node.level))
            case ast.Name(ctx=ast.Store()):
                self._reassigned.add(node.id)
            case (
                ast.Lambda() | ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp()
            ):
                pass  # their variables are local
            case _:
                for child in ast.iter_child_nodes(node):
                    self._visit(child, lines, cell, statement)


def _is_imported(node: ast.Import | ast.ImportFrom, value: Any) -> bool:
    """Return whether the import of one name yields this value, without executing it."""
    alias = node.names[0]
    if isinstance(node, ast.Import):
        # `import a.b` binds the package a, and `import a.b as c` the module a.b.
        module = alias.name if alias.asname else alias.name.partition(".")[0]
        return alias.name in sys.modules and sys.modules.get(module) is value
    imported = getattr(sys.modules.get(node.module or ""), alias.name, _MISSING)
    if imported is value:
        return True
    # A bound method is a new object each time.
    return callable(value) and type(imported) is type(value) and imported == value


def _codes_of(value: Any, namespace: dict[str, Any], seen: set[int]) -> Iterator[CodeType]:
    """Yield the code of a function or of a class's methods, also behind decorators.

    Only code that was defined in ``namespace`` counts.
    """
    if id(value) in seen:
        return
    seen.add(id(value))
    parts: list[Any] = []
    if isinstance(value, FunctionType):
        if value.__globals__ is namespace:
            yield value.__code__
        # A decorator's wrapper has the original function in its closure.
        parts = list(_closure_values(value))
    elif isinstance(value, type) and value.__module__ == "__main__":
        parts = list(vars(value).values())
    elif isinstance(value, property):
        parts = [value.fget, value.fset]
    elif isinstance(value, classmethod | staticmethod):
        parts = [value.__func__]
    if callable(value) and "__wrapped__" in getattr(value, "__dict__", ()):
        parts.append(value.__wrapped__)
    for part in parts:
        yield from _codes_of(part, namespace, seen)


def _closure_values(function: FunctionType) -> Iterator[Any]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        if name != "__class__":  # that of super()
            with suppress(ValueError):  # an empty cell
                yield cell.cell_contents


def _compile(node: ast.Module | ast.stmt) -> list[tuple[int, object]]:
    """Return the first line and the signature of each function in a cell or statement."""
    module = node if isinstance(node, ast.Module) else ast.Module([node], [])
    try:
        with warnings.catch_warnings(action="ignore"):  # the user has seen them
            codes = [
                compile(module, "<cell>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
            ]
    except SyntaxError:
        return []
    # Nested functions are constants. The list grows while it is read, so all depths are reached.
    for code in codes:
        codes.extend(constant for constant in code.co_consts if isinstance(constant, CodeType))
    return [(code.co_firstlineno, _signature(code)) for code in codes]


def _signature(code: CodeType) -> object:
    """Return a value that is equal for functions with the same instructions, wherever they are."""
    constants = tuple(
        _signature(constant) if isinstance(constant, CodeType) else constant
        for constant in code.co_consts
    )
    return code.co_qualname, code.co_code, code.co_names, constants


def _spans(definition: _Definition, codes: list[CodeType]) -> bool:
    return all(code.co_firstlineno in definition.lines for code in codes)


def _has_constants(node: ast.AST, value: Any) -> bool:
    """Return whether a class has the constants that a definition assigns, as in ``size = 3``.

    They are in no method's code.
    """
    if not (isinstance(node, ast.ClassDef) and isinstance(value, type)):
        return True
    for statement in node.body:
        match statement:
            case ast.Assign([ast.Name(name)], ast.Constant(constant)) | ast.AnnAssign(
                ast.Name(name), _, ast.Constant(constant)
            ):
                actual = vars(value).get(name, _MISSING)
                # Another type is no proof: a metaclass such as that of Enum converts constants.
                if type(actual) is type(constant) and actual != constant:
                    return False
    return True
