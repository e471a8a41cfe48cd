"""Let the frozen copies of format 3 and earlier read as they did when their steward approved them.

The reader of those formats guessed the encoding, and took every line for a header or a record. A
copy's format files now have to say so. Its tables stay as they are.
"""

from __future__ import annotations

import codecs
import json
from typing import TYPE_CHECKING

from fedcore.protocol.format_number import FORMAT_FILE, replace_file, write_format

if TYPE_CHECKING:
    from pathlib import Path

COPY_FORMAT = 4
"""Earlier copies state no number."""
_SUFFIX = ".format.yaml"


def upgrade_copy(root: Path) -> None:
    """Give the folder of one copy the newest format. After a kill, this can simply be repeated."""
    if (root / FORMAT_FILE).exists():
        return
    for format_file in root.glob(f"data/**/*{_SUFFIX}"):
        table = format_file.with_name(format_file.name.removesuffix(_SUFFIX))
        if table.suffix.lower() == ".parquet":
            continue
        settings = {"skipLines": 0, "footerLines": 0} | json.loads(format_file.read_bytes())
        settings["encoding"] = settings.get("encoding") or _find_former_encoding(table.read_bytes())
        replace_file(format_file, json.dumps(settings).encode())
    write_format(root, COPY_FORMAT)


def _find_former_encoding(content: bytes) -> str:
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    try:
        content.decode()
    except UnicodeError:
        return "cp1252"
    return "utf-8"
