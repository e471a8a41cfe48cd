"""The trusted part of the coordinator in a job with client-level differential privacy.

It samples clients in secret, charges the privacy budget, and adds the noise.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedcore._util.process.log import log_event
from fedcore._util.text import count
from fedcore.aggregation.exact_mean import MeanPiece
from fedcore.aggregation.tensors.dtypes import dtype_of
from fedcore.aggregation.tensors.errors import InvalidResultError
from fedcore.aggregation.tensors.update import CHUNK_VALUES, is_trained
from fedcore.privacy.accounting import GaussianSteps, calibrate_noise, compute_epsilon
from fedcore.privacy.client_level.clipped_sum import ClippedSum
from fedcore.privacy.client_level.lineage import compute_total_epsilon
from fedcore.privacy.ledger import Charge, open_ledger
from fedcore.privacy.noise import add_noise, secure_bytes
from fedcore.protocol.errors import AccountingError
from fedcore.protocol.events import PrivacyAccounted
from fedcore.protocol.lineage import Lineage

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from numpy.typing import NDArray

    from fedcore._util.files.array_store import ArrayStore
    from fedcore.aggregation.tensors.dtypes import Raw
    from fedcore.aggregation.tensors.model_file import BaseVersion, UpdateFile
    from fedcore.aggregation.tensors.safetensors_header import Tensor
    from fedcore.spec import Spec


def expected_clients(spec: Spec) -> int:
    """Return the expected number of clients in a round.

    Without simulation, all workers take part.
    """
    return spec.workers.trainers if spec.simulation is None else spec.simulation.sample_size


class Epsilons(NamedTuple):
    """What is spent at some point of a run."""

    job: float
    """By this run. The job's budget limits it."""
    total: float
    """Together with the runs that have trained its start file."""


class Curator:
    """Holds the sampling secret and the ledger of a run.

    The secret exists only in the memory of this process. A round that is repeated after a restart
    thus gets a new sample with its new noise, as the accountant assumes. The noise multiplier is
    calibrated once per run, so that it cannot depend on earlier results.

    Parameters
    ----------
    spec : Spec
        A job with client-level differential privacy.
    ledger : Path
        The run's ledger. It is created if the run has no rounds yet.
    job, run_id : str
        For the ledger.
    version : int
        Number of rounds that the run has completed.
    earlier : Lineage, optional
        The runs that have trained the start file.

    Attributes
    ----------
    spent, next_spent : Epsilons
        The budget that is spent, and what will be spent after one more round.

    Raises
    ------
    AccountingError
        The ledger cannot be used or lacks rounds, no noise fits the budget, or the accountant is
        not installed.
    """

    def __init__(
        self,
        spec: Spec,
        ledger: Path,
        job: str,
        run_id: str,
        version: int,
        earlier: Lineage | None = None,
    ) -> None:
        """Read the run's ledger, choose the noise multiplier, and compute what is spent."""
        assert spec.client_privacy is not None
        self.privacy = spec.client_privacy
        self.earlier = earlier or Lineage.empty(complete=True)
        self._path = ledger
        self._job = job
        self._run_id = run_id
        self._clients = spec.clients
        self._expected = expected_clients(spec)
        self._secret = secure_bytes(32)
        self._authorized: tuple[int, int] | None = None
        """The number and the divisor of the round that may be charged next."""

        with open_ledger(ledger) as opened:
            charges = opened.charges
        if any(charge.run != run_id for charge in charges):
            raise AccountingError(
                f"the privacy ledger {ledger} belongs to another run; restore the file"
            )
        # Each completed round was charged first, so a shorter ledger has lost some of the spending.
        if len(charges) < version:
            raise AccountingError(
                f"the privacy ledger {ledger} has {len(charges)} of the run's "
                f"{count(version, 'round')}; restore the file"
            )

        self._repeated_rounds = len(charges) - version

        rate = self._expected / self._clients
        # A run that has been charged before keeps the noise multiplier of its first round.
        if charges:
            noise = charges[0].noise_multiplier
        else:
            noise = calibrate_noise(rate, spec.rounds, self.privacy.epsilon, self.privacy.delta)
        self._step = GaussianSteps(sampling_rate=rate, noise_multiplier=noise, steps=1)
        self._update_epsilons(charges)
        log_event(
            "aggregating_private",
            ledger=str(ledger),
            noise_multiplier=round(noise, 4),
            spent=round(self.spent.job, 4),
        )

    @property
    def noise_multiplier(self) -> float:
        """The standard deviation of each round's noise, in units of the clipping norm."""
        return self._step.noise_multiplier

    @property
    def has_budget(self) -> bool:
        """Whether one more round stays within the budget."""
        return self.next_spent.job <= self.privacy.epsilon

    def describe_start(self) -> PrivacyAccounted:
        """Return the event from which the cost of any model of this process can be computed."""
        return PrivacyAccounted(
            earlier=self.earlier,
            sampling_rate=self._step.sampling_rate,
            noise_multiplier=self.noise_multiplier,
            repeated_rounds=self._repeated_rounds,
        )

    def sample(self, round_number: int) -> list[int]:
        """Return the clients of a round in ascending order.

        Each is included independently of all others (Poisson sampling).
        """
        # Each client gets a secret uniform number of 64 bits.
        stream = hashlib.shake_256(self._secret + round_number.to_bytes(8))
        draws = np.frombuffer(stream.digest(8 * self._clients), "<u8")
        # The limit is rounded down, so the probability never exceeds the accountant's rate.
        limit = np.uint64((self._expected << 64) // self._clients - 1)
        return [int(index) for index in np.flatnonzero(draws <= limit)]

    def authorize(self, round_number: int, divisor: int) -> None:
        """Allow one noisy mean. ``divisor`` must not depend on who was sampled or has answered."""
        self._authorized = (round_number, divisor)

    def charge(self) -> tuple[float, int]:
        """Charge the authorized round durably, and return its noise multiplier and its divisor.

        Raises
        ------
        AccountingError
            The ledger cannot be written, or the round is not covered.
        """
        if self._authorized is None or not self.has_budget:
            raise AccountingError("this round is not covered by the privacy budget")
        round_number, divisor = self._authorized
        self._authorized = None  # one authorization allows one release
        with open_ledger(self._path) as ledger:
            charge = Charge(
                **self._step.model_dump(),
                at=datetime.now(UTC),
                job=self._job,
                run=self._run_id,
                index=0,  # a charge needs a worker index, but this one is for all clients
                round=round_number,
                unit="client",
            )
            ledger.charge(charge)
        self._update_epsilons(ledger.charges)
        return self._step.noise_multiplier, divisor

    def _update_epsilons(self, charges: list[Charge]) -> None:
        self.spent = self._compute_epsilons(charges)
        self.next_spent = self._compute_epsilons([*charges, self._step])

    def _compute_epsilons(self, steps: Sequence[GaussianSteps]) -> Epsilons:
        delta = self.privacy.delta
        return Epsilons(
            job=compute_epsilon(steps, delta),
            total=compute_total_epsilon(self.earlier, steps, delta),
        )


class NoisyMean(ClippedSum):
    """The global model plus the noisy sum of clipped deltas, divided by a fixed number.

    Constants keep their values.
    """

    def __init__(self, base: BaseVersion, curator: Curator, store: ArrayStore) -> None:
        super().__init__(base, curator.privacy.clip, store)
        self._curator = curator

    def pieces(self, *last: UpdateFile) -> Iterator[MeanPiece]:
        """Add the last updates, charge the round, and yield the result.

        Without any update, it is pure noise.

        Raises
        ------
        AccountingError
            See `Curator.charge`. No noise was drawn.
        InvalidResultError
            A noisy value does not fit its dtype.
        """
        self.add(*last)
        noise_multiplier, divisor = self._curator.charge()
        return self._pieces(noise_multiplier, divisor)

    def _pieces(self, noise_multiplier: float, divisor: int) -> Iterator[MeanPiece]:
        """Yield the global model, with the noisy sum over ``divisor`` added to trained tensors."""
        layout = self._base.layout
        for index, tensor in enumerate(layout.tensors):
            for start in range(0, tensor.values, CHUNK_VALUES):
                # `raw` holds the bits of these values in the tensor's dtype, of shape (count,).
                raw = self._base.copy_values(
                    tensor, start, min(CHUNK_VALUES, tensor.values - start)
                )
                if is_trained(layout, tensor):
                    # `self.values` returns the matching part of the sum of clipped deltas.
                    change = add_noise(
                        self.values(tensor, start, raw.size),
                        self._clip,
                        noise_multiplier,
                        size=self.size,
                    )
                    change /= divisor
                    _add_in_place(tensor, raw, change)
                yield MeanPiece(index, start, raw)


def _add_in_place(tensor: Tensor, raw: Raw, change: NDArray[np.float64]) -> None:
    """Add ``change`` to values of a tensor, given as bits, and raise if one of them overflows."""
    dtype = dtype_of(tensor)
    before = dtype.doubles(raw)[0]
    with np.errstate(over="ignore"):
        dtype.store(before + change, raw)
    if (dtype.not_finite(raw) & np.isfinite(before)).any():
        raise InvalidResultError(
            f"the noise is too large for tensor {tensor.name!r}; lower privacy.clip"
        )
