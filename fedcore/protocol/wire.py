"""The base of all messages, and their conversion to XML-RPC structs."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel, ConfigDict


def accept_empty_array(value: Any) -> Any:
    """Return an empty dict for an empty list, and any other value unchanged.

    PHP has one type for both, so its clients send an empty struct as an array.
    """
    return {} if value == [] else value


class Message(BaseModel):
    """Base of the messages.

    Unknown members are ignored, so that either side may be newer than the other.

    A number is accepted for a string, because some clients choose the type by how a value looks
    (Perl's send ``"1"`` as an int).
    """

    model_config = ConfigDict(
        frozen=True, extra="ignore", allow_inf_nan=False, coerce_numbers_to_str=True
    )

    def to_wire(self) -> dict[str, Any]:
        """Return the message as an XML-RPC struct, see `to_struct`."""
        return to_struct(self)


def to_struct(model: BaseModel, *, defaults: bool = True) -> dict[str, Any]:
    """Return a model as an XML-RPC struct.

    Members that are None are left out, and integers beyond 32 bits become strings.
    """
    members = model.model_dump(mode="json", by_alias=True, exclude_defaults=not defaults)
    struct: dict[str, Any] = _to_xmlrpc(members)
    return struct


def _to_xmlrpc(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _to_xmlrpc(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_to_xmlrpc(item) for item in value]
    if isinstance(value, int) and not -(2**31) <= value < 2**31:
        return str(value)
    return value
