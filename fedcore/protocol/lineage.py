"""What a model has cost in client-level privacy, in all the runs that have led to it.

It is stored as steps of the mechanism and not as an epsilon, because steps compose tightly, and at
any delta.
"""

from __future__ import annotations

from collections import Counter
from typing import Self

from pydantic import BaseModel, ConfigDict, Field

from fedcore._util.process.log import log_event

MAX_RECORD_CHARS = 128 * 1024
"""In a file's header. Each of the `_MAX_KINDS` takes at most 105."""
_MAX_KINDS = 1000
_MAX_ROUNDS = 10**8


class NoisyRounds(BaseModel):
    """Rounds with the same sampling and the same noise."""

    model_config = ConfigDict(frozen=True, allow_inf_nan=False, defer_build=True)

    sampling_rate: float = Field(gt=0, le=1)
    noise_multiplier: float = Field(ge=0.5)
    rounds: int = Field(ge=1, le=_MAX_ROUNDS)


class Lineage(BaseModel):
    """The private runs that have trained a model, each from the result of the one before it."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    runs: int = Field(ge=0)
    complete: bool
    """False if the first of them started from a file whose cost is unknown."""
    spent: list[NoisyRounds] = Field(max_length=_MAX_KINDS, fail_fast=True)

    @classmethod
    def empty(cls, *, complete: bool) -> Self:
        """Return a lineage without runs."""
        return cls(runs=0, complete=complete, spent=[])

    @classmethod
    def of_start_file(cls, record: str) -> Self:
        """Parse the record in a file's header. Without a valid one, the cost is unknown."""
        if len(record) > MAX_RECORD_CHARS:
            problem = f"fedcore.privacy has more than {MAX_RECORD_CHARS} characters"
            log_event("earlier_privacy_unknown", at="warning", problem=problem)
            return cls.empty(complete=False)
        try:
            return cls.model_validate_json(record)
        except ValueError:
            return cls.empty(complete=False)

    def with_run(self, sampling_rate: float, noise_multiplier: float, rounds: int) -> Self:
        """Return the lineage after one more run. Raise ValueError if it exceeds the limits."""
        if not rounds:
            return self
        rounds_by_kind = Counter({(sampling_rate, noise_multiplier): rounds})
        for earlier in self.spent:
            rounds_by_kind[earlier.sampling_rate, earlier.noise_multiplier] += earlier.rounds
        spent = [
            NoisyRounds(sampling_rate=rate, noise_multiplier=noise, rounds=total)
            for (rate, noise), total in sorted(rounds_by_kind.items())
        ]
        return type(self)(runs=self.runs + 1, complete=self.complete, spent=spent)
