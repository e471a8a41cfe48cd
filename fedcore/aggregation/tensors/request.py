"""The file that clients download in a job with a strategy, and the layout of their replies.

A request for plain training is just the model. Any other request adds the tensor `REQUEST`, which
holds its method, config and reply layout as JSON, and stores its extra arrays under the prefix
`EXTRA`. The file's checksum thus covers the whole request, and so do the signatures of secure
aggregation.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, TypeAlias

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from fedcore._util.files.scratch import allocate
from fedcore.aggregation.tensors.dtypes import DTYPES
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.roles import TensorRole
from fedcore.aggregation.tensors.safetensors_header import MAX_EXTENT, MAX_RANK, Layout, Tensor
from fedcore.aggregation.tensors.weights_file import Weights, WeightsFile, storage_order
from fedcore.protocol.conflicts import EACH_REPLY, EXTRA_ARRAYS, OTHER_REPLIES, SCAFFOLD
from fedcore.protocol.strategy import CONTROL_PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.protocol.capabilities import Option

RESERVED = "fedcore."
"""Prefix of the tensors that are not part of the model."""
REQUEST = f"{RESERVED}request"
EXTRA = f"{RESERVED}extra/"
MAX_REPLY_BYTES = 2**36

Reduction: TypeAlias = Literal["mean", "sum", "min", "max", "concat", "each"]
ADDITIVE = frozenset({"mean", "sum"})


class ReplyTensor(BaseModel):
    """One array of a reply."""

    model_config = ConfigDict(frozen=True)

    dtype: str
    """As in safetensors."""
    shape: tuple[Annotated[int, Field(ge=0, le=MAX_EXTENT)], ...] = Field(max_length=MAX_RANK)
    reduce: Reduction


class Call(BaseModel):
    """The content of `REQUEST`."""

    model_config = ConfigDict(frozen=True)

    method: str
    config: dict[str, Any]
    reply: dict[str, ReplyTensor] = Field(min_length=1)
    needs_all: bool = False
    """Whether a simulation process must have the replies of all its clients."""

    @property
    def reductions(self) -> set[Reduction]:
        """The reductions that the reply's arrays have."""
        return {tensor.reduce for tensor in self.reply.values()}

    @property
    def is_additive(self) -> bool:
        """Whether the coordinator needs only sums of the replies."""
        return self.reductions <= ADDITIVE


@dataclass(frozen=True, slots=True)
class RequestFile:
    """A downloaded file that carries a strategy's request besides the model."""

    call: Call
    file: WeightsFile
    reply_layout: Layout

    @classmethod
    def read(cls, file: WeightsFile) -> Self | None:
        """Return the request in a downloaded file, or None if it has only a model.

        Raises
        ------
        WeightsFormatError
            The request is malformed.
        """
        if REQUEST not in file.layout.indices:
            return None
        try:
            call = Call.model_validate_json(file.tensor(REQUEST).tobytes())
        except ValidationError as error:
            raise WeightsFormatError(
                f"the strategy's request is malformed: {error.errors()[0]['msg']}"
            ) from None
        if not {tensor.dtype for tensor in call.reply.values()} <= DTYPES.keys():
            raise WeightsFormatError("the strategy's request has an unsupported dtype")
        layout = _reply_layout(call, file.layout)
        if layout.data_bytes > MAX_REPLY_BYTES:
            raise WeightsFormatError(
                f"the strategy's request asks for a reply of {layout.data_bytes} bytes"
            )
        return cls(call, file, layout)

    @classmethod
    def for_training(cls, model: WeightsFile, config: dict[str, Any]) -> Self:
        """Return a request to train a model with this config.

        The reply has the layout of the model.
        """
        reply = {
            tensor.name: ReplyTensor(dtype=tensor.dtype, shape=tensor.shape, reduce="mean")
            for tensor in model.layout.tensors
        }
        return cls(Call(method="train", config=config, reply=reply), model, model.layout)

    @property
    def is_model_update(self) -> bool:
        """Whether this asks for the mean of trained models, so that each reply is an update."""
        return self._asks_for_trained_models(self.call.reply)

    @property
    def _is_scaffold_update(self) -> bool:
        """Whether each reply is a trained model with control variates."""
        names = [name for name in self.call.reply if not name.startswith(CONTROL_PREFIX)]
        return self._asks_for_trained_models(names)

    def _asks_for_trained_models(self, names: Iterable[str]) -> bool:
        """Return whether these tensors of a reply are a trained model, and all are averaged."""
        reply = self.call.reply
        replied = {name: (reply[name].dtype, reply[name].shape) for name in names}
        return (
            self.call.method == "train"
            and self.call.reductions == {"mean"}
            and replied == model_signature(self.file.layout)
        )

    @property
    def options(self) -> list[Option]:
        """How this request differs from plain training, as options that can cause conflicts."""
        if self.is_model_update:
            has_extras = any(name.startswith(EXTRA) for name in self.file.layout.names)
            return [EXTRA_ARRAYS] if has_extras else []
        if self._is_scaffold_update:
            return [SCAFFOLD]
        if self.call.is_additive:
            return [OTHER_REPLIES]
        return [OTHER_REPLIES, EACH_REPLY]

    def blank_reply(self) -> WeightsFile:
        """Return the file that the task's reply overwrites, which is also the base of its delta.

        Averaged tensors that match a tensor of the model start with its values. All others start as
        zeros.
        """
        layout = self.reply_layout
        model_layout = self.file.layout
        buffer = allocate(layout.file_bytes)
        buffer[: layout.header_bytes] = layout.encode()
        for tensor in layout.tensors:
            is_averaged = self.call.reply[tensor.name].reduce == "mean"
            if tensor.name not in model_layout.indices or not is_averaged:
                continue
            source = model_layout.tensor(tensor.name)
            if source.dtype == tensor.dtype and source.shape == tensor.shape:
                start = layout.header_bytes + tensor.offset
                buffer[start : start + tensor.nbytes] = _bytes_of(self.file, source)
        return WeightsFile(buffer, layout)

    def arguments(self) -> tuple[Weights, Weights]:
        """Return copies of the model and of the extra arrays."""
        tensors = {name: np.array(array) for name, array in self.file.tensors().items()}
        extras = {
            name.removeprefix(EXTRA): array
            for name, array in tensors.items()
            if name.startswith(EXTRA)
        }
        return model_tensors(tensors), extras


def _reply_layout(call: Call, request_layout: Layout) -> Layout:
    """Return the layout of the file in which clients reply to a call."""
    tensors = [Tensor(name, reply.dtype, reply.shape, 0, 0) for name, reply in call.reply.items()]
    tensors.sort(key=storage_order)

    # A tensor keeps the role that it has in the model, unless it is summed.
    model_roles = request_layout.roles or {}
    roles = {name: role for name, role in model_roles.items() if name in call.reply}
    for name, reply in call.reply.items():
        if reply.reduce == "sum":
            roles[name] = TensorRole.SUM
    empty = Layout((), 0, 0, roles or None, any_length="concat" in call.reductions)
    return empty.replaced(tensors, names=call.reply)


def _bytes_of(file: WeightsFile, tensor: Tensor) -> memoryview:
    start = file.layout.header_bytes + tensor.offset
    return file.body[start : start + tensor.nbytes]


def model_signature(layout: Layout) -> dict[str, tuple[str, tuple[int, ...]]]:
    """Return the dtype and shape of each tensor that belongs to the model, by name."""
    return {
        tensor.name: (tensor.dtype, tensor.shape)
        for tensor in layout.tensors
        if not tensor.name.startswith(RESERVED)
    }


def model_tensors(tensors: Weights) -> Weights:
    """Return the arrays that belong to the model."""
    if REQUEST not in tensors:
        return tensors
    return {name: array for name, array in tensors.items() if not name.startswith(RESERVED)}


def model_file(file: WeightsFile) -> WeightsFile:
    """Return a file with only the model: the same one if it has no request."""
    if REQUEST not in file.layout.indices:
        return file
    source = file.layout
    tensors = [tensor for tensor in source.tensors if not tensor.name.startswith(RESERVED)]
    roles = {
        name: role for name, role in (source.roles or {}).items() if not name.startswith(RESERVED)
    }
    layout = Layout((), 0, 0, roles or None, source.names, totals=source.totals).replaced(tensors)
    parts = (_bytes_of(file, tensor) for tensor in tensors)
    return WeightsFile(bytearray().join([layout.encode(), *parts]), layout)
