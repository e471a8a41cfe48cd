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

from fedcore.aggregation.tensors.dtypes import DTYPES
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.roles import TensorRole
from fedcore.aggregation.tensors.safetensors_header import MAX_EXTENT, MAX_RANK, Layout, Tensor
from fedcore.aggregation.tensors.weights_file import Weights, WeightsFile
from fedcore.protocol.conflicts import EACH_REPLY, EXTRA_ARRAYS, OTHER_REPLIES

if TYPE_CHECKING:
    from fedcore.protocol.capabilities import Option

RESERVED = "fedcore."
"""Prefix of the tensors that are not part of the model."""
REQUEST, EXTRA = f"{RESERVED}request", f"{RESERVED}extra/"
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
        tensors = [Tensor(name, one.dtype, one.shape, 0, 0) for name, one in call.reply.items()]
        tensors.sort(
            key=lambda tensor: (-DTYPES[tensor.dtype].numpy.itemsize, tensor.dtype, tensor.name)
        )
        roles = {
            name: role for name, role in (file.layout.roles or {}).items() if name in call.reply
        }
        roles |= {name: TensorRole.SUM for name, one in call.reply.items() if one.reduce == "sum"}
        empty = Layout((), 0, 0, roles or None, any_length="concat" in call.reductions)
        layout = empty.replaced(tensors, names=call.reply)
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
        """Whether this asks for the mean of the trained models, so that each reply is an update of
        the model.
        """
        replied = {name: (tensor.dtype, tensor.shape) for name, tensor in self.call.reply.items()}
        return (
            self.call.method == "train"
            and self.call.reductions == {"mean"}
            and replied == model_signature(self.file.layout)
        )

    @property
    def options(self) -> list[Option]:
        """What distinguishes this request from plain training, as options that others may conflict
        with.
        """
        if self.is_model_update:
            return (
                [EXTRA_ARRAYS]
                if any(name.startswith(EXTRA) for name in self.file.layout.names)
                else []
            )
        return [OTHER_REPLIES] if self.call.is_additive else [OTHER_REPLIES, EACH_REPLY]

    def blank_reply(self) -> WeightsFile:
        """Return the file for the task's reply to overwrite, which is also the base of the reply's
        delta.

        Averaged tensors that match a tensor of the model start with its values. All others start as
        zeros.
        """
        buffer, source = bytearray(self.reply_layout.file_bytes), self.file.layout
        buffer[: self.reply_layout.header_bytes] = self.reply_layout.encode()
        for tensor in self.reply_layout.tensors:
            own = source.tensor(tensor.name) if tensor.name in source.indices else None
            if (
                own is not None
                and (own.dtype, own.shape) == (tensor.dtype, tensor.shape)
                and self.call.reply[tensor.name].reduce == "mean"
            ):
                start, target = (
                    source.header_bytes + own.offset,
                    self.reply_layout.header_bytes + tensor.offset,
                )
                buffer[target : target + own.nbytes] = self.file.body[start : start + own.nbytes]
        return WeightsFile(buffer, self.reply_layout)

    def arguments(self) -> tuple[Weights, Weights]:
        """Return copies of the model and of the extra arrays, with the shapes and dtypes of
        `WeightsFile.tensors`.
        """
        tensors = {name: np.array(array) for name, array in self.file.tensors().items()}
        return model_tensors(tensors), {
            name.removeprefix(EXTRA): array
            for name, array in tensors.items()
            if name.startswith(EXTRA)
        }


def model_signature(layout: Layout) -> dict[str, tuple[str, tuple[int, ...]]]:
    """Return the dtype and shape of each tensor that belongs to the model, by name."""
    return {
        tensor.name: (tensor.dtype, tensor.shape)
        for tensor in layout.tensors
        if not tensor.name.startswith(RESERVED)
    }


def model_tensors(tensors: Weights) -> Weights:
    """Return the arrays that belong to the model, with their shapes and dtypes unchanged."""
    return (
        {name: array for name, array in tensors.items() if not name.startswith(RESERVED)}
        if REQUEST in tensors
        else tensors
    )


def model_file(file: WeightsFile) -> WeightsFile:
    """Return a file with only the model: the same one if it has no request."""
    if REQUEST not in file.layout.indices:
        return file
    source = file.layout
    kept = [tensor for tensor in source.tensors if not tensor.name.startswith(RESERVED)]
    roles = {
        name: role for name, role in (source.roles or {}).items() if not name.startswith(RESERVED)
    }
    layout = Layout((), 0, 0, roles or None, source.names).replaced(kept)
    parts = (file.body[source.header_bytes + tensor.offset :][: tensor.nbytes] for tensor in kept)
    return WeightsFile(bytearray().join([layout.encode(), *parts]), layout)
