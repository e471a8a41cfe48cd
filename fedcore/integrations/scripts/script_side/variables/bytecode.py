"""Find the *live* variables of a frame: those that it may read before it assigns them again.

Only these have to survive a restart. The others hold the last batch and its outputs, which are
large. This is the backward data-flow analysis of Aho, Lam, Sethi and Ullman, Compilers, 9.2.5.
"""

from __future__ import annotations

import dis
import re
from bisect import bisect_right
from functools import cache
from types import CodeType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

_ON_VARIABLE = re.compile(r"_(FAST|NAME|GLOBAL|DEREF)")
_NEVER_GOES_ON = re.compile(r"RETURN_(VALUE|CONST)|RAISE_VARARGS|RERAISE|JUMP_(FOR|BACK)WARD\w*")


def live_names(frame: FrameType) -> frozenset[str]:
    """Return the names that a frame's own code may read from here on, before it assigns them."""
    offsets, live = _analyze(frame.f_code)
    return live[bisect_right(offsets, frame.f_lasti) - 1]


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of the functions and classes that some code defines, at any depth."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from nested_code(constant)


def list_accesses(instruction: dis.Instruction) -> list[tuple[str, str]]:
    """Return ``LOAD``, ``STORE`` or ``DELETE`` with each variable that an instruction uses."""
    if not _ON_VARIABLE.search(instruction.opname):
        return []
    # One instruction may do two things, as STORE_FAST_LOAD_FAST does.
    names = instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval]
    return list(zip(re.findall("LOAD|STORE|DELETE", instruction.opname), names, strict=False))


@cache
def _analyze(code: CodeType) -> tuple[list[int], list[frozenset[str]]]:
    """Return the offset of each instruction, and the names that are live before it."""
    instructions = list(dis.get_instructions(code))
    successors = _find_successors(code, instructions)
    accesses = [list_accesses(instruction) for instruction in instructions]
    live: list[frozenset[str]] = [frozenset()] * len(instructions)
    has_grown = True
    while has_grown:
        has_grown = False
        for index in reversed(range(len(instructions))):
            following = [live[successor] for successor in successors[index]]
            names = following[0] if len(following) == 1 else frozenset().union(*following)
            for verb, name in reversed(accesses[index]):
                names = names | {name} if verb == "LOAD" else names - {name}
            has_grown |= len(names) > len(live[index])
            live[index] = names
    return [instruction.offset for instruction in instructions], live


def _find_successors(code: CodeType, instructions: list[dis.Instruction]) -> list[list[int]]:
    """Return, for each instruction, the indexes of those that may run next."""
    indexes = {instruction.offset: index for index, instruction in enumerate(instructions)}
    # A `with` rarely swallows an exception. If it counted, nothing that its block assigns would
    # ever be dead, such as the outputs under `torch.autocast`.
    handlers = [
        entry
        for entry in dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]  # missing in typeshed
        if not _ends_with_block(instructions, indexes[entry.target])
    ]
    successors = []
    for index, instruction in enumerate(instructions):
        offsets = [
            entry.target for entry in handlers if entry.start <= instruction.offset < entry.end
        ]
        if instruction.opcode in dis.hasjrel:
            offsets.append(instruction.argval)
        following = [indexes[offset] for offset in offsets]
        if not _NEVER_GOES_ON.fullmatch(instruction.opname) and index + 1 < len(instructions):
            following.append(index + 1)
        successors.append(following)
    return successors


def _ends_with_block(instructions: list[dis.Instruction], handler: int) -> bool:
    return any(step.opname == "WITH_EXCEPT_START" for step in instructions[handler : handler + 2])
