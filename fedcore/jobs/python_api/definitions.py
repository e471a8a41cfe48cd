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
    first_line: int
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
        self._imports: dict[str, list[tuple[ast.Import | ast.ImportFrom, ast.alias]]] = defaultdict(
            list
        )
        self._definitions: dict[str, list[_Definition]] = defaultdict(list)
        self._reassigned: set[str] = set()
        self._compile = cache(_compile)
        for text in cells:
            with suppress(SyntaxError):  # such a cell was never executed
                cell, lines = ast.parse(text), text.splitlines()
                for statement in cell.body:
                    self._visit(statement, lines, cell, statement)

    def source(self, name: str, value: Any) -> str | None:
        """Return the source that binds ``name`` to ``value``, or None if no import or definition
        does.

        Raises
        ------
        TaskSourceError
            Several different definitions could have created the value.
        """
        if imports := [
            ast.unparse(node)
            for node, alias in self._imports[name]
            if _is_imported(node, alias, value)
        ]:
            return "\n".join(dict.fromkeys(imports))
        codes = [
            code
            for code in _codes_of(value, self._namespace, set())
            if code.co_qualname.partition(".")[0] == name
        ]
        fitting = [one for one in self._definitions[name] if self._fits(one, value, codes)]
        # Break ties by the line numbers in the code, then by class attributes, then in favour of
        # the latest cell.
        fitting = [one for one in fitting if all(_spans(one, code) for code in codes)] or fitting
        fitting = [one for one in fitting if _has_constants(one.node, value)] or fitting
        texts = {one.text for one in fitting if one.cell is fitting[-1].cell}
        if len(texts) > 1:
            raise TaskSourceError(
                f"the workers cannot be given {name}, because it is unclear which definition is "
                "in use; remove the others"
            )
        return texts.pop() if texts else None

    def _fits(self, definition: _Definition, value: Any, codes: list[CodeType]) -> bool:
        node = definition.node
        if node.decorator_list:
            # A decorator may return anything, so the value is no proof.
            if node.name in self._reassigned:
                return False
        elif isinstance(node, ast.ClassDef):
            if not (
                isinstance(value, type)
                and (value.__module__, value.__qualname__) == ("__main__", node.name)
            ):
                return False
        elif not (isinstance(value, FunctionType) and value.__code__ in codes):
            return False
        # Python compiles a script as a whole and IPython statement by statement, which can give
        # different bytecode.
        compiled = {*self._compile(definition.cell), *self._compile(definition.statement)}
        own = {
            signature
            for line, signature in compiled
            if definition.first_line <= line <= (node.end_lineno or line)
        }
        return all(_signature(code) in own for code in codes)

    def _visit(
        self, node: ast.AST, lines: list[str], cell: ast.Module, statement: ast.stmt
    ) -> None:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                start = min([node.lineno, *(decorator.lineno for decorator in node.decorator_list)])
                text = dedent("\n".join(lines[start - 1 : node.end_lineno]))
                self._definitions[node.name].append(_Definition(node, text, start, cell, statement))
                self._reassigned.discard(node.name)
            case ast.Import():
                for alias in node.names:
                    self._imports[alias.asname or alias.name.partition(".")[0]].append(
                        (ast.Import([alias]), alias)
                    )
            case ast.ImportFrom(module="__future__"):
                self.future = ast.unparse(node) + "\n"
            case ast.ImportFrom():
                for alias in node.names:
                    self._imports[alias.asname or alias.name].append(
                        (ast.ImportFrom(node.module, [alias], node.level), alias)
                    )
            case ast.Name(ctx=ast.Store()):
                self._reassigned.add(node.id)
            case (
                ast.Lambda() | ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp()
            ):
                pass  # their variables are local
            case _:
                for child in ast.iter_child_nodes(node):
                    self._visit(child, lines, cell, statement)


def _is_imported(node: ast.Import | ast.ImportFrom, alias: ast.alias, value: Any) -> bool:
    """Return whether an import yields this value, without executing it."""
    if isinstance(node, ast.ImportFrom):
        found = getattr(sys.modules.get(node.module or ""), alias.name, _MISSING)
        # A bound method is new each time.
        return found is value or (callable(value) and type(found) is type(value) and found == value)
    return (
        alias.name in sys.modules
        and sys.modules.get(alias.name if alias.asname else alias.name.partition(".")[0]) is value
    )


def _codes_of(value: Any, namespace: dict[str, Any], seen: set[int]) -> Iterator[CodeType]:
    """Yield the code of a function or of a class's methods, also behind decorators, as far as it
    was defined in ``namespace``.
    """
    if id(value) in seen:
        return
    seen.add(id(value))
    parts: list[Any] = []
    if isinstance(value, FunctionType):
        if value.__globals__ is namespace:
            yield value.__code__
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with suppress(ValueError):  # an empty cell
                parts += [] if name == "__class__" else [cell.cell_contents]
    elif isinstance(value, type):
        parts = list(vars(value).values()) if value.__module__ == "__main__" else []
    elif isinstance(value, property):
        parts = [value.fget, value.fset]
    elif isinstance(value, classmethod | staticmethod):
        parts = [value.__func__]
    if callable(value) and "__wrapped__" in getattr(value, "__dict__", ()):
        parts.append(value.__wrapped__)
    for part in parts:
        yield from _codes_of(part, namespace, seen)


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


def _spans(definition: _Definition, code: CodeType) -> bool:
    return definition.first_line <= code.co_firstlineno <= (definition.node.end_lineno or 0)


def _has_constants(node: ast.AST, value: Any) -> bool:
    """Return whether a class has the constants that a definition assigns, as in ``size = 3``.

    They are in no method's code.
    """
    for statement in (
        node.body if isinstance(node, ast.ClassDef) and isinstance(value, type) else ()
    ):
        match statement:
            case ast.Assign([ast.Name(name)], ast.Constant(given)) | ast.AnnAssign(
                ast.Name(name), _, ast.Constant(given)
            ):
                held = vars(value).get(name, _MISSING)
                if type(held) is type(given) and held != given:
                    return False
            case _:
                pass
    return True
