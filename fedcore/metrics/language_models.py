"""Metrics of language models: the perplexity.

Its entries are the sum of the cross-entropies and the number of tokens.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from fedcore.metrics.inputs import check_labels, flatten, logsumexp, shape_mismatch, to_array
from fedcore.metrics.means import quotient
from fedcore.metrics.registry import KINDS, StatisticKind
from fedcore.metrics.statistic import Statistic, from_numbers
from fedcore.protocol.interval_types import NoInterval

if TYPE_CHECKING:
    from numpy.typing import ArrayLike


def perplexity(y_true: ArrayLike, logits: ArrayLike) -> Statistic:
    """Compute the exponential of the mean cross-entropy per token.

    For a causal language model, pass ``labels[:, 1:]`` and ``logits[:, :-1]``.

    Parameters
    ----------
    y_true : array-like of shape (n, tokens)
        Token IDs, integers from 0. Labels of -100 are ignored.
    logits : array-like of shape (n, tokens, vocabulary)
        Unnormalized log-probabilities, as floats.

    Returns
    -------
    Statistic
        The sum of the cross-entropies and the number of tokens. It fails if that sum is not finite.

    Raises
    ------
    MetricInputError
        The shapes do not match, or a label is out of range.

    Examples
    --------
    >>> from fedcore.metrics import perplexity
    >>> round(perplexity([[3]], [[[0.0, 0.0, 0.0, 0.0]]]).value(), 6)
    4.0
    """
    truth = to_array(y_true)
    scores = to_array(logits)
    if scores.shape[:-1] != truth.shape:
        raise shape_mismatch(truth, scores)
    labels, scores = flatten(truth.reshape(-1), scores.reshape(-1, scores.shape[-1]))
    check_labels(labels, scores.shape[-1])
    scores = scores.astype(np.float64)
    cross_entropies = logsumexp(scores) - scores[np.arange(len(labels)), labels]
    return from_numbers("perplexity", cross_entropies.sum(), len(labels))


KINDS["perplexity"] = StatisticKind(
    size=lambda _: 2,
    value=lambda entries, classes: math.exp(quotient(entries, classes)),
    is_real=True,
    interval=NoInterval.DEPENDENT,  # the tokens of a text depend on each other
)
