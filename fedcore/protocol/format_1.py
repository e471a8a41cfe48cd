"""Read what format 1 has stored in files that are never migrated, and in several kinds of folders.

A model may be copied anywhere, and its checksum identifies it. A secret seed is shared by processes
that hold no lock. So these are converted whenever they are read.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from fedcore._util.files.checksums import dump_checked
from fedcore._util.installation import is_analysis, load_analyses

if TYPE_CHECKING:
    from fedcore.protocol.messages import Welcome

_OLD_ANALYSES = "fedcore.analyses"
_PLAIN_SEED = re.compile(rb"[\w-]{43}")
_COLUMN_NAMES = "names and order of the columns #"
"""Began the key of an empty part, and was followed by four bytes of a hash in hex."""


def upgrade_entrypoint(entrypoint: str) -> str:
    """Return today's name of an entrypoint. The analyses have moved to the studies' package.

    Raises `ExtensionError` for one of them if that is not installed.
    """
    if entrypoint.startswith(f"{_OLD_ANALYSES}."):
        return load_analyses().package + entrypoint.removeprefix(_OLD_ANALYSES)
    return entrypoint


def downgrade_welcome(welcome: Welcome) -> Welcome:
    """Return a welcome as format 1 had it, to find what was stored under a hash of its terms."""
    masking = welcome.masking
    if masking is None or not is_analysis(masking.entrypoint):
        return welcome
    entrypoint = _OLD_ANALYSES + masking.entrypoint.removeprefix(load_analyses().package)
    return welcome.model_copy(
        update={"masking": masking.model_copy(update={"entrypoint": entrypoint})}
    )


def upgrade_seed(content: bytes) -> bytes:
    """Return a file with a secret seed as format 2 has it. Format 1 had only the secret."""
    secret = content.strip()
    return dump_checked({"seed": secret.decode()}) if _PLAIN_SEED.fullmatch(secret) else content


def upgrade_totals(totals: Any) -> Any:
    """Return the parsed sums across sites in a model's header as format 2 has them.

    Format 1 gave each part of a sum a key. Anything else is returned unchanged.
    """
    try:
        return [new for old in totals for new in _split_total(old)] or totals
    except (KeyError, TypeError, AttributeError):
        return totals  # its reader accepts format 2, and refuses the rest


def _split_total(total: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a total without keys. A comparison of column names becomes a total of its own."""
    name = total["layout"]["name"]
    totals: list[dict[str, Any]] = []
    parts = []
    for part in total["layout"]["parts"]:
        if not part["key"].startswith(_COLUMN_NAMES):
            parts.append({"shape": part["shape"]})
            continue
        # Each worker now adds five bytes of the hash and a 1. Only four of them are compared.
        names_hash = int(part["key"].removeprefix(_COLUMN_NAMES), 16) << 8
        layout = {"name": f"{name.removesuffix(' mean')} columns", "parts": [{"shape": []}] * 2}
        workers = len(total["workers"])
        # All comparisons in one total get the same name, so only the last can be looked up.
        values = [workers * names_hash, workers]
        totals = [{"layout": layout, "values": values, "workers": total["workers"]}]
    return [*totals, total | {"layout": {"name": name, "parts": parts}}]
