"""The script's own code, which is that of its project, and what it does with its names."""

from __future__ import annotations

import dis
import os
import sys
import time
from collections import defaultdict
from datetime import datetime
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.script_side.variables.bytecode import list_accesses, nested_code

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import CodeType, FrameType

_FEDCORE = f"{Path(__file__).parents[4]}{os.sep}"
_CLOCKS = (time.monotonic, time.perf_counter, time.process_time)
_STARTS = [clock() for clock in _CLOCKS]
_WALL_START = time.time()
_READS_CLOCK = {"time", "monotonic", "perf_counter", "process_time", "default_timer", "now"}
_RATE = '["lr"]'
"""Stands for a learning rate among the names that a line assigns."""
_OPENS_DESCRIPTOR = {"open", "fileno", "mkstemp", "pipe", "dup"}


class ScriptCode:
    """The modules of a project that are loaded when its script reaches the loop."""

    def __init__(self, project: Path) -> None:
        self._project = f"{project}{os.sep}"
        self._is_own: dict[str, bool] = {}
        self.namespaces: dict[str, dict[str, Any]] = {}
        """The globals of each module, by its name."""
        self.shared_globals: dict[str, set[str]] = defaultdict(set)
        """By module: the globals that its functions read, which they may do at any time."""
        self.functions: dict[tuple[str, str, int], CodeType] = {}
        """By module, qualified name, and the number of earlier functions with that name."""
        self.stored_attributes: set[str] = set()
        self.passes_samples = False
        """Whether it may call something with ``samples=``."""
        self._statements: list[tuple[set[str], set[str]]] = []
        """The names and attributes that each line reads, and those that it assigns."""
        self._descriptor_names: set[str] = set()
        for name, namespace, code in self._find_modules():
            self.namespaces[name] = namespace
            self._read_module(name, code)
        self._clock_names = self._follow_names(_READS_CLOCK)

    @cached_property
    def sets_rate(self) -> bool:
        """Whether it assigns something like ``group["lr"]``."""
        return any(_RATE in assigned for _, assigned in self._statements)

    def takes_rate_from(self, iterator: str) -> bool:
        """Return whether such a rate is computed from ``next`` of a variable."""
        taken = [assigned for read, assigned in self._statements if {"next", iterator} <= read]
        return _RATE in self._follow_names(set().union(*taken))

    def list_frames(self) -> list[FrameType]:
        """Return the script's frames that lead to this call, from the innermost."""
        frames = []
        frame: FrameType | None = sys._getframe()  # noqa: SLF001 - documented, despite its name
        while frame is not None:
            if self._is_own_file(frame.f_code.co_filename):
                frames.append(frame)
            frame = frame.f_back
        return frames

    def defines(self, value: Any) -> bool:
        """Return whether a class or a function is the script's own."""
        return getattr(value, "__module__", None) in self.namespaces

    def belongs_to_process(self, name: object, value: object) -> bool:
        """Return whether a variable holds a clock's reading or a file descriptor.

        A running loss may equal either by chance, so the code has to agree.
        """
        if isinstance(value, datetime):
            return name in self._clock_names
        if type(value) is int:
            return name in self._descriptor_names and Path(f"/dev/fd/{value}").exists()
        if type(value) is not float:
            return False
        is_reading = any(
            start <= value <= clock() for start, clock in zip(_STARTS, _CLOCKS, strict=True)
        )
        return _WALL_START <= value <= time.time() or (is_reading and name in self._clock_names)

    def _is_own_file(self, file: str) -> bool:
        if file not in self._is_own:
            path = os.path.normpath(os.path.join(self._project, file))  # noqa: PTH118 - for thousands of modules
            is_installed = "-packages" in path or path.startswith(
                (_FEDCORE, sys.base_prefix + "/lib")
            )
            is_source = path.startswith(self._project) and path.endswith(".py")
            self._is_own[file] = is_source and not is_installed
        return self._is_own[file]

    def _find_modules(self) -> Iterator[tuple[str, dict[str, Any], CodeType]]:
        """Yield the name, the globals and the code of the script and of its project's modules."""
        running = {
            frame.f_globals["__name__"]: frame
            for frame in self.list_frames()
            if frame.f_code.co_name == "<module>"
        }
        for name, frame in running.items():
            yield name, frame.f_globals, frame.f_code
        for name, module in sorted(sys.modules.items()):
            namespace = getattr(module, "__dict__", {})  # `getattr` would load a lazy module
            spec: Any = namespace.get("__spec__")
            is_own = spec is not None and self._is_own_file(spec.origin or "")
            if is_own and name not in running and Path(spec.origin).is_file():
                yield name, namespace, spec.loader.get_code(spec.name)

    def _read_module(self, module: str, code: CodeType) -> None:
        self._read_instructions(list(dis.get_instructions(code)))
        repeats: dict[str, int] = defaultdict(int)
        for function in nested_code(code):
            self.functions[module, function.co_qualname, repeats[function.co_qualname]] = function
            repeats[function.co_qualname] += 1
            instructions = list(dis.get_instructions(function))
            self._read_instructions(instructions)
            self.shared_globals[module].update(
                step.argval for step in instructions if step.opname in {"LOAD_GLOBAL", "LOAD_NAME"}
            )
        self.passes_samples |= any(
            isinstance(constant, tuple) and "samples" in constant
            for part in (code, *nested_code(code))
            for constant in part.co_consts
        )

    def _read_instructions(self, instructions: list[dis.Instruction]) -> None:
        """Note what the lines of a module or a function read and assign."""
        lines: dict[int | None, tuple[set[str], set[str], set[str]]] = defaultdict(
            lambda: (set(), set(), set())
        )
        for previous, step in pairwise(instructions):  # the first one only resumes the frame
            read, attributes, assigned = lines[step.positions and step.positions.lineno]
            for verb, name in list_accesses(step):
                (read if verb == "LOAD" else assigned).add(name)
            if step.opname in {"LOAD_ATTR", "LOAD_METHOD"}:
                attributes.add(step.argval)
            if step.opname == "STORE_ATTR":
                assigned.add(step.argval)
                self.stored_attributes.add(step.argval)
            # In `group["lr"] *= factor`, a COPY follows the key.
            is_after_key = previous.opname == "LOAD_CONST" and previous.argval == "lr"
            if is_after_key and step.opname in {"STORE_SUBSCR", "COPY"}:
                assigned.add(_RATE)
        for read, attributes, assigned in lines.values():
            self._statements.append((read | attributes, assigned))
            if (attributes & _OPENS_DESCRIPTOR and "os" in read) or "fileno" in attributes:
                self._descriptor_names |= assigned

    def _follow_names(self, sources: set[str]) -> set[str]:
        """Return these names, and those that are assigned from them, also through others."""
        names = set(sources)
        while True:
            assigned = [targets for read, targets in self._statements if read & names]
            grown = names.union(*assigned)
            if grown == names:
                return names
            names = grown
