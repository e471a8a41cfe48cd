"""The format of a task's fingerprint: a hash, followed by any number of ``;NAME=HASH``.

The first hash stands for the parts of the model that are not sent, and may be empty. Each named
hash stands for a value that must mean the same at all workers, such as the list of classes.
"""

from __future__ import annotations

import re
from hashlib import sha256

ORDER_SUFFIX = ".order"
"""``NAME.order`` stands for the order of the keys in ``NAME``, and comes after all other names."""
_DIGITS = 16
_NAMED_HASH = re.compile(r";([\w.]{1,40})=([0-9a-f]{16})", re.ASCII)


def named_hash(name: str, text: str) -> str:
    """Return the part of a fingerprint that stands for a named value."""
    return f";{name}={sha256(text.encode()).hexdigest()[:_DIGITS]}"


def unnamed_hash(fingerprint: str) -> str:
    """Return a fingerprint without its named hashes."""
    return _NAMED_HASH.sub("", fingerprint)


def named_hashes(fingerprint: str) -> dict[str, str]:
    """Return the named hashes of a fingerprint, by name."""
    return dict(_NAMED_HASH.findall(fingerprint))
