"""Recognize the numbers that libraries return for a metric that is undefined.

Without positives, torchmetrics and MONAI return 0 for an AUC or a Dice score, and COCO returns -1
for an mAP. A plain number has only its name to say what it measures.
"""

from __future__ import annotations

import re

PLACEHOLDERS = (0, -1)
_AREAS = "auc|auroc|auprc"
_NEEDS_POSITIVES = re.compile(
    rf"\b({_AREAS}|m?ap|m?ar|dice|dsc|m?iou|jaccard|f|precision|recall|sensitivity|"
    r"specificity|hd|hausdorff)\b"
)
_IS_AREA = re.compile(rf"\b({_AREAS})\b")
_MAY_BE_ZERO = re.compile(
    r"\b(loss|errors?|mae|r?mse|count|n|num|number|positives?|negatives?|[tf][pn]r?)\b|^acc(uracy)?$"
)


def is_always_defined(name: str) -> bool:
    """Return whether a name is that of a loss, an error, a counter or the accuracy."""
    return bool(_MAY_BE_ZERO.search(_split_into_words(name)))


def needs_positives(name: str) -> bool:
    """Return whether a name is that of a metric which is undefined without some class."""
    return bool(_NEEDS_POSITIVES.search(_split_into_words(name))) and not is_always_defined(name)


def is_surely_undefined(name: str, value: float) -> bool:
    """Return whether no model scores like this: -1 for such a metric, or 0 for an AUC."""
    if value not in PLACEHOLDERS or not needs_positives(name):
        return False
    return value == -1 or bool(_IS_AREA.search(_split_into_words(name)))


def _split_into_words(name: str) -> str:
    """Return ``val mean dice`` for ``val_MeanDice``, and ``map`` for ``mAP50``."""
    words = re.findall(r"[A-Z][a-z]+|m?[A-Z]+(?![a-z])|[a-z]+", name.replace("IoU", "IOU"))
    return " ".join(words).lower()
