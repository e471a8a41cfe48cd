"""Find out whether ``transport.compression`` would help a job, or where it falls short."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING

from fedcore.protocol.conflicts import COMPRESSION, find_conflict
from fedcore.protocol.reasons import Uncompressed
from fedcore.spec.compatibility import options_of
from fedcore.spec.quorum import sample_size

if TYPE_CHECKING:
    from fedcore.spec import Spec

_MIN_SECONDS = 10.0
"""Transfers that take less in all are not worth a remark."""
_UNUSED_BITS = 4
"""Half a step can be as much as ``2**(4 - bits)`` of the largest term, as exponents are coarse."""


class TransferWatch:
    """Compares the time of transfers with that of the rounds, since the coordinator started.

    A download ends here once the network's buffers have taken it, so the times are lower bounds.

    Attributes
    ----------
    uncompressed : set of Uncompressed
        Why a job with compression still transfers some weights in full.
    """

    def __init__(self, spec: Spec) -> None:
        self.uncompressed = _find_uncompressed(spec)
        is_allowed = find_conflict([*options_of(spec), COMPRESSION]) is None
        self._could_compress = is_allowed and not spec.transport.compression
        self._seconds_by_worker: dict[str, float] = defaultdict(float)
        self._transfer_seconds = 0.0
        self._round_seconds = 0.0
        self._encoding = spec.encoding
        self._samples_by_worker: dict[str, int] = {}

    def open_round(self) -> None:
        """Forget the last round, and transfers outside of rounds, such as the initial weights."""
        self._seconds_by_worker.clear()
        self._samples_by_worker.clear()

    def rule_out_compression(self) -> None:
        """Note that the job's strategy has made a request that compression would refuse."""
        self._could_compress = False

    def add(self, worker: str, seconds: float) -> None:
        """Count an upload or a download."""
        self._seconds_by_worker[worker] += seconds

    def accept(self, worker: str, samples: int) -> None:
        """Note the weight of an update in this round's sum."""
        self._samples_by_worker[worker] = samples

    def close_round(self, seconds: float) -> None:
        """Count a round of this duration."""
        # Workers transfer at the same time, so a round waits only for the slowest link.
        longest = max(self._seconds_by_worker.values(), default=0.0)
        # A straggler's transfer may have begun in an earlier round.
        self._transfer_seconds += min(longest, seconds)
        self._round_seconds += seconds

    @property
    def slow_percent(self) -> int | None:
        """The transfers' share of the time, if it is over half and they could be compressed."""
        if not self._could_compress or self._transfer_seconds < _MIN_SECONDS:
            return None
        if self._transfer_seconds <= self._round_seconds / 2:
            return None
        return round(100 * self._transfer_seconds / self._round_seconds)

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
