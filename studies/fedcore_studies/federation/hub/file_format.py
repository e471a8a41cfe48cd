"""The version of a hub's JSON files, which keeps an older FedCore from misreading them."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from pydantic import BaseModel

from fedcore.version import RELEASE

if TYPE_CHECKING:
    from pathlib import Path

FORMAT_VERSION = 1
"""Raise it when a released FedCore would misread or reject one of the files."""


class HubFile(BaseModel):
    """Base of the files' contents."""

    format: int = FORMAT_VERSION


_Content = TypeVar("_Content", bound=HubFile)


def read_hub_file(path: Path, model: type[_Content]) -> _Content:
    """Return the content of a file.

    Raises
    ------
    OSError
        It cannot be read.
    pydantic.ValidationError
        It is damaged.
    ValueError
        A newer FedCore has written it.
    """
    text = path.read_bytes()
    # Read the version by itself, because the other fields of a newer file may look damaged.
    version = HubFile.model_validate_json(text).format
    if version > FORMAT_VERSION:
        raise ValueError(
            f"{path} has format {version}, but FedCore {RELEASE} reads only up to format "
            f"{FORMAT_VERSION}; install the newer FedCore that wrote it"
        )
    return model.model_validate_json(text)
