"""The XML-RPC methods of the wire protocol: their signatures, and their names in metrics."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


@dataclass(frozen=True, slots=True)
class Method:
    """One XML-RPC method: type of the result, type of each parameter by name, and the help text."""

    result: str
    params: Mapping[str, str]
    text: str
    last_is_optional: bool = False

    @property
    def signature(self) -> list[str]:
        """Types for ``system.methodSignature``: the result's, then the parameters'."""
        return [self.result, *self.params.values()]


METHODS: dict[str, Method] = {
    "fedcore.register": Method(
        "struct",
        {"hello": "struct"},
        (
            "Join the job: a struct with protocol, name, attempt, instance, samples and token; "
            "returns the session."
        ),
    ),
    "fedcore.challenge": Method(
        "struct",
        {"question": "string"},
        (
            "Return the nonce that a site signs to register. The coordinator signs it together "
            "with question, a random string."
        ),
    ),
    "fedcore.sum": Method(
        "struct",
        {"session": "string", "request": "struct"},
        "While loading the task, ask for a sum across sites, or add to it.",
    ),
    "fedcore.next_task": Method(
        "struct",
        {"session": "string", "wait_seconds": "double"},
        "Return the next task; wait up to wait_seconds for one.",
    ),
    "fedcore.heartbeat": Method(
        "struct",
        {
            "session": "string",
            "round": "int",
            "done": "double",
            "wait_seconds": "double",
            "saved": "double",
        },
        (
            "Report the fraction (0 to 1) of this round's work that is done, and optionally the "
            "one that a restart would keep; waits up to wait_seconds, and returns at once when the "
            "round is over."
        ),
        last_is_optional=True,
    ),
    "fedcore.submit": Method(
        "struct",
        {"session": "string", "round": "int", "update": "struct"},
        (
            "Report an update of this round: base, samples, and upload or weights as base64. With "
            "next, also return the next task."
        ),
    ),
    "fedcore.weights": Method(
        "base64",
        {"session": "string", "version": "int"},
        "Return the safetensors bytes of a global model, up to inline_limit_bytes.",
    ),
    "fedcore.leave": Method(
        "struct", {"session": "string", "reason": "string"}, "Leave the job, with a reason."
    ),
    "fedcore.keep_log": Method(
        "struct",
        {"token": "string", "log": "base64"},
        "Store the end of a failed worker's log with the run. The worker need not have registered.",
    ),
    "fedcore.status": Method("struct", {"session": "string"}, "Return the job's progress."),
    "system.listMethods": Method("array", {}, "Return the names of all methods."),
    "system.methodHelp": Method("string", {"name": "string"}, "Return a method's help text."),
    "system.methodSignature": Method(
        "array",
        {"name": "string"},
        "Return the types of a method: its result, then its parameters.",
    ),
}

_PYTHON_TYPES: Mapping[str, tuple[type, ...]] = {
    "string": (str,),
    "int": (int,),
    "double": (float, int),
    "struct": (dict,),
    "base64": (bytes,),
}
"""Accepted Python types by XML-RPC type. An int is accepted for a double, since many clients send
60 for 60.0."""


def check_params(name: str, params: Sequence[Any]) -> str:
    """Return the first problem with the parameters of a known method, or an empty string."""
    expected = METHODS[name].params
    for (parameter, type_name), value in zip(expected.items(), params, strict=False):
        if not _has_type(value, type_name):
            return f"{name}: parameter {parameter} must be of type {type_name}"
    required = len(expected) - 1 if METHODS[name].last_is_optional else len(expected)
    if len(params) < required:
        first_missing = list(expected)[len(params)]
        return f"{name}: parameter {first_missing} is missing"
    if len(params) > len(expected):
        return f"{name}: too many parameters; expected {', '.join(expected)}"
    return ""


def _has_type(value: Any, type_name: str) -> bool:
    # In Python, a bool is an int.
    if isinstance(value, bool) or not isinstance(value, _PYTHON_TYPES[type_name]):
        return False
    # The parser also accepts integers of more than 32 bits.
    if type_name == "int" and isinstance(value, int):
        return -(2**31) <= value < 2**31
    return True


_LABEL_OF = {name: name.removeprefix("fedcore.") for name in METHODS if name.startswith("fedcore.")}
METHOD_LABELS = (*_LABEL_OF.values(), "get_weights", "put_upload", "other")
"""Values of the metrics' label ``method``: the XML-RPC methods, the two HTTP endpoints for weights,
and everything else."""
RPC_CODES = (
    "ok",
    "unknown_session",
    "unauthorized",
    "bad_request",
    "too_large",
    "busy",
    "finished",
    "error",
)
"""Values of the metrics' label ``code``: the name of a fault, or ``error`` for a failure of the
coordinator and for faults not listed."""


def method_label(name: str) -> str:
    """Return the value of the metrics' label ``method`` for an XML-RPC method."""
    return _LABEL_OF.get(name, "other")
