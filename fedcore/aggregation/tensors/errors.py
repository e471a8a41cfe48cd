"""Exceptions raised while tensors are read, validated or aggregated.

Exception
├── WeightsFormatError          a downloaded model cannot be read
├── WeightsMismatchError        a task returned other names, dtypes or shapes than it was given
└── ValueError
    ├── InvalidHeaderError      the bytes do not start with a valid safetensors header
    ├── UnsupportedTensorError  no mean is defined for a tensor's dtype
    ├── UpdateRefusedError      an update does not match the global model of its round
    ├── NoUpdatesError          a round without updates has no mean
    └── InvalidResultError      the aggregate of valid updates cannot be stored
"""

from __future__ import annotations


class InvalidHeaderError(ValueError):
    """The bytes do not start with a valid safetensors header.

    The message names the tensor at fault, if there is one.
    """


class UnsupportedTensorError(ValueError):
    """The model has a tensor whose dtype cannot be averaged."""


class UpdateRefusedError(ValueError):
    """The update does not match the global model, has a value out of range, or is one too many.

    None of it was added.
    """


class NoUpdatesError(ValueError):
    """There is no mean because no update was added."""


class InvalidResultError(ValueError):
    """Every update is valid, but their aggregate is not.

    For example, a sum overflows its dtype, or the header is too long.
    """


class WeightsFormatError(Exception):
    """The bytes are not a safetensors file with tensors that a task can be given."""


class WeightsMismatchError(Exception):
    """A task returned tensors whose names, dtypes or shapes differ from its input.

    Parameters
    ----------
    message : str
        What is wrong, using only information that the coordinator already has.
    detail : str
        Names that only the task knows. They may contain data.
    """

    def __init__(self, message: str, detail: str = "") -> None:
        super().__init__(message)
        self.detail = detail
