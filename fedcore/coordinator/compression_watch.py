"""Find out whether ``transport.compression`` would help a job, or where it falls short."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore.protocol.conflicts import COMPRESSION, find_conflict
from fedcore.protocol.reasons import Uncompressed
from fedcore.spec.compatibility import options_of
from fedcore.spec.quorum import sample_size

if TYPE_CHECKING:
    from fedcore.spec import Spec

_UNUSED_BITS = 4
"""Half a step can be as much as ``2**(4 - bits)`` of the largest term, as exponents are coarse."""


class CompressionWatch:
    """Follows a job's rounds since the coordinator started.

    Attributes
    ----------
    could_compress : bool
        Whether the job has no compression, and nothing so far stands in its way.
    uncompressed : set of Uncompressed
        Why a job with compression still transfers some weights in full.
    """

    def __init__(self, spec: Spec) -> None:
        self.uncompressed = _find_uncompressed(spec)
        is_allowed = find_conflict([*options_of(spec), COMPRESSION]) is None
        self.could_compress = is_allowed and not spec.transport.compression
        self._encoding = spec.encoding
        self._samples_by_worker: dict[str, int] = {}

    def open_round(self, *, is_model_update: bool) -> None:
        """Begin a round. Compression would refuse a request for anything but a model update."""
        self._samples_by_worker.clear()
        self.could_compress &= is_model_update

    def accept(self, worker: str, samples: int) -> None:
        """Note the weight of an update in this round's sum."""
        self._samples_by_worker[worker] = samples

    @property
    def outweighed(self) -> list[str]:
        """The workers of this round whose masked updates compression may have rounded to zero."""
        if self._encoding is None or self._encoding.compressed_terms is None:
            return []
        from fedcore.privacy.secure_aggregation.encoding import scaled_word_bits

        _, term_bits = scaled_word_bits(self._encoding.compressed_terms)
        # A site with k times the samples has k times the weight, and takes k times the steps.
        max_ratio = math.sqrt(2 ** (term_bits - _UNUSED_BITS))
        min_samples = max(self._samples_by_worker.values(), default=0) / max_ratio
        return sorted(
            worker for worker, samples in self._samples_by_worker.items() if samples < min_samples
        )


def _find_uncompressed(spec: Spec) -> set[Uncompressed]:
    """Return the limits of compression that follow from a job's other options."""
    if not spec.transport.compression:
        return set()
    causes = set()
    if spec.simulation is not None:
        causes.add(Uncompressed.SIMULATION)
    trainers = spec.workers.trainers
    if not spec.compresses_downloads:
        causes.add(Uncompressed.FLOWER)
    elif sample_size(spec.quorum, trainers) < trainers:
        causes.add(Uncompressed.SAMPLING)
    return causes
