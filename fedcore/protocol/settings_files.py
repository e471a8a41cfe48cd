"""How a worker names the settings files that its script has read."""

from typing import Annotated, TypeAlias

from pydantic import Field

MAX_SETTINGS_FILES = 64
MAX_SETTINGS_PATH_CHARS = 256
SettingsDigests: TypeAlias = Annotated[
    dict[
        Annotated[str, Field(max_length=MAX_SETTINGS_PATH_CHARS)],
        Annotated[str, Field(max_length=64)],
    ],
    Field(max_length=MAX_SETTINGS_FILES),
]
"""A checksum for each file, by its path."""
