"""Declare which capabilities a job option needs and which it removes. `fedcore.spec.compatibility` derives all refusals from these."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


class Capability(Enum):
    """Something that a plain FedAvg job provides. The value completes the sentence "The option needs ..."."""

    EACH_UPDATE = "the weights of each update"
    OWN_WORKER = "a worker for each client"
    DELTA = "updates that start from the global model"
    SAMPLE_WEIGHTS = "a mean that is weighted by samples"
    ONE_ROUND = "all updates to come from the same round"
    SUM = "the sum of the updates"
    PUBLIC_SAMPLE = "a sample of fixed size that may be published"
    PUBLIC_NORMS = "to publish something about the norm of each update"
    EXACT_TRAINING = "to train and evaluate without noise"
    SECOND_TASK = "to create the task a second time"


@dataclass(frozen=True, slots=True)
class Option:
    """A field of the job, or some of its values.

    Attributes
    ----------
    path : str
        The field, such as ``aggregation.clipNorm``.
    values : tuple of str
        The values that are meant. If empty: any value but the field's default.
    needs : collection of Capability
        What the option cannot work without, for mathematical reasons.
    needs_for_now : collection of Capability
        What only its implementation depends on.
    removes : mapping of Capability to str
        What the option takes away, each with a clause that says why.
    """

    path: str
    values: tuple[str, ...] = ()
    needs: Collection[Capability] = ()
    needs_for_now: Collection[Capability] = ()
    removes: Mapping[Capability, str] = field(default_factory=dict)
