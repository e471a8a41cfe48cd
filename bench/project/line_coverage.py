"""Measure the duration and the statement coverage of a command in a checkout:
``python -m bench coverage -- .ci/run``.

The tests start thousands of processes, kill many of them, and give some an empty environment.
coverage.py loses the data of a killed process, and its tracing slows the others until deadlines
pass. So this module compiles the product to bytecode in which each statement sets one byte of a
shared file. Python loads that bytecode from ``__pycache__`` like any other. Code that runs in a
container image is not counted.
"""

from __future__ import annotations

import ast
import importlib.util
import marshal
import os
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

PRODUCT = ("fedcore", "operator", "studies")
# A test checks what the first two import.
_NOT_PROBED = (
    "fedcore/__init__.py",
    "fedcore/version.py",
    "fedcore/cli/templates/",
    "studies/fedcore_studies/cli/templates/",
)
CAPACITY = 1 << 17  # statements
# Runs first in each module. Unlike Python's mmap, that of libc keeps no file descriptor open, which
# tests for leaks would find.
_MAP_THE_FILE = """
import builtins, ctypes, os
if not hasattr(builtins, "__covered__"):
    try:
        file = os.open({path!r}, os.O_RDWR)
    except OSError:  # in a sandbox
        builtins.__covered__ = bytearray({size})
    else:
        mmap = ctypes.CDLL(None).mmap
        mmap.restype, mmap.argtypes = ctypes.c_void_p, [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
        builtins.__covered__ = memoryview((ctypes.c_char * {size}).from_address(mmap(None, {size}, 3, 1, file, 0))).cast("B")
        os.close(file)
"""  # noqa: E501


def _is_declaration(statement: ast.stmt) -> bool:
    """Return whether a statement is a docstring, ``...`` or an import from ``__future__``."""
    if isinstance(statement, ast.ImportFrom):
        return statement.module == "__future__"
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _add_probes(node: ast.AST, first: int, lines: list[int]) -> None:
    """Put a probe before each statement below ``node``, and append its line to ``lines``.

    The probes are numbered from ``first``.
    """
    if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        return
    for child in ast.iter_child_nodes(node):
        _add_probes(child, first, lines)
    for name in ("body", "orelse", "finalbody"):
        if isinstance(block := getattr(node, name, None), list):
            probed = []
            for statement in block:
                if not _is_declaration(statement):
                    probed.append(_beside(statement, f"__covered__[{first + len(lines)}] = 1"))
                    lines.append(statement.lineno)
                probed.append(statement)
            setattr(node, name, probed)


def _beside(statement: ast.stmt, text: str) -> ast.stmt:
    """Parse ``text`` and give it the position of ``statement``, so that tracebacks stay
    the same.
    """
    parsed = ast.parse(text).body[0]
    for node in ast.walk(parsed):
        ast.copy_location(node, statement)
    return parsed


def _instrument(source: Path, shared: Path, first: int) -> list[int]:
    """Write the bytecode of ``source`` with probes, and return the line of each probe."""
    module = ast.parse(source.read_bytes())
    lines: list[int] = []
    _add_probes(module, first, lines)
    if lines:
        start = next(
            index for index, statement in enumerate(module.body) if not _is_declaration(statement)
        )
        setup = _MAP_THE_FILE.format(path=str(shared), size=CAPACITY)
        module.body.insert(
            start,
            _beside(
                module.body[start],
                f"hasattr(__import__('builtins'), '__covered__') or exec({setup!r}, {{}})",
            ),
        )
    status = source.stat()
    header = importlib.util.MAGIC_NUMBER + struct.pack(
        "<3L", 0, int(status.st_mtime), status.st_size
    )
    cached = Path(importlib.util.cache_from_source(str(source)))
    cached.parent.mkdir(exist_ok=True)
    cached.write_bytes(header + marshal.dumps(compile(module, source, "exec", dont_inherit=True)))
    return lines


def measure_coverage(checkout: Path, command: Sequence[str]) -> dict[str, Any]:
    """Run ``command`` in ``checkout``, and return its duration, its exit code and the lines of the
    product that it never reached.
    """
    checkout = checkout.resolve()
    sources = sorted(source for top in PRODUCT for source in (checkout / top).rglob("*.py"))
    sources = [
        source
        for source in sources
        if not str(source.relative_to(checkout)).startswith(_NOT_PROBED)
    ]
    statements: list[tuple[str, int]] = []
    with tempfile.NamedTemporaryFile(prefix="fedcore-coverage-") as shared:
        shared.truncate(CAPACITY)
        os.fchmod(shared.fileno(), 0o666)  # some tests change the user
        try:
            for source in sources:
                statements += [
                    (str(source.relative_to(checkout)), line)
                    for line in _instrument(source, Path(shared.name), len(statements))
                ]
            started = time.monotonic()
            code = subprocess.run(command, cwd=checkout, stdout=sys.stderr, check=False).returncode
            seconds = time.monotonic() - started
        finally:
            for source in sources:
                Path(importlib.util.cache_from_source(str(source))).unlink(missing_ok=True)
        missed: dict[str, list[int]] = {}
        for (file, line), reached in zip(statements, shared.read(), strict=False):
            if not reached:
                missed.setdefault(file, []).append(line)
    return {
        "exit_code": code,
        "seconds": round(seconds),
        "statements": len(statements),
        "covered_percent": round(100 * (1 - sum(map(len, missed.values())) / len(statements)), 2),
        "missed": {file: sorted(lines) for file, lines in missed.items()},
    }
