"""The version of a hub's JSON files, which keeps an older FedCore from misreading them."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, TypeVar

from pydantic import BaseModel

from fedcore.protocol.format_1 import upgrade_entrypoint
from fedcore.protocol.run_files import HUB_JOBS
from fedcore.version import RELEASE

if TYPE_CHECKING:
    from pathlib import Path

FORMAT_VERSION = 3
"""Raise it with any change of what the files store. Each gets it when it is next written."""
_EARLIER_VERSION = 1
"""The number of both formats 1 and 2. They differ only in the entrypoints of the analyses."""
_ENTRYPOINT = re.compile(rb'(?<="entrypoint": ")[^"]+')


class HubFile(BaseModel):
    """Base of the files' contents."""

    format: int = FORMAT_VERSION


_Content = TypeVar("_Content", bound=HubFile)


def read_hub_file(path: Path, model: type[_Content]) -> _Content:
    """Return the content of a file, in the newest format.

    Raises
    ------
    OSError
        It cannot be read.
    pydantic.ValidationError
        It is damaged.
    ValueError
        Its format is unknown.
    """
    text = path.read_bytes()
    # Read the version by itself, because the other fields of a newer file may look damaged.
    version = HubFile.model_validate_json(text).format
    if version == _EARLIER_VERSION:
        text = _ENTRYPOINT.sub(lambda match: upgrade_entrypoint(match[0].decode()).encode(), text)
    elif version != FORMAT_VERSION:
        raise ValueError(
            f"{path} has format {version}, but FedCore {RELEASE} reads format {FORMAT_VERSION}; "
            "install the FedCore that wrote it. Nothing was changed, and the models are in the "
            f"hub's folder {HUB_JOBS}"
        )
    return model.model_validate_json(text).model_copy(update={"format": FORMAT_VERSION})
