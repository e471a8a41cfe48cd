"""Declare which capabilities a job option needs and which it removes.

`fedcore.protocol.conflicts` derives all refusals from these.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


class Capability(Enum):
    """Something that a plain FedAvg job provides.

    The value completes the sentence "The option needs ...".
    """

    EACH_UPDATE = "the weights of each update"
    OWN_WORKER = "a worker for each client"
    DELTA = "updates that start from the global model"
    SUM = "the sum of the updates"
    PUBLIC_SAMPLE = "a sample of fixed size that may be published"
    PUBLIC_NORMS = "to publish something about the norm of each update"
    EXACT_TRAINING = "to train and evaluate without noise"
    BUILT_IN_AGGREGATION = "the coordinator to compute the next global model"
    TRAIN_ONLY = "all replies to come from train"
    REPEATABLE = "requests that a client can repeat on its own"
    PRIVATE_STEPS = "a task that FedCore can add noise to"
    EARLY_STOP = "to stop training after an evaluation"
    PARTIAL_WORK = "slow workers to stop early and get more weight"
    COUNTED_STEPS = "to end a round after a number of steps"
    TRAINED_MODELS = "replies that are trained models"
    OWN_STEPS = "to take its own optimizer steps"
    GRADIENTS = "to correct the gradients of a PyTorch optimizer"
    ANY_WEIGHTS = "to choose the weight of each reply"
    LOCAL_NOISE = "workers that add noise themselves"
    EXACT_METRICS = "to publish exact metrics"


@dataclass(frozen=True, slots=True, eq=False)
class Option:
    """Something that a job can use, and that may rule out other options.

    It is a field of the job or some of its values, a kind of request of a strategy, or a setting of
    one worker.

    Attributes
    ----------
    path : str
        The field, such as ``aggregation.clipNorm``. Empty if the option is not a field.
    values : tuple of str or int
        The values that are meant. If empty: any value but the field's default.
    needs : collection of Capability
        What the option cannot work without, for mathematical reasons.
    needs_for_now : collection of Capability
        What only its implementation depends on.
    removes : mapping of Capability to str
        What the option takes away, each with a clause that says why.
    name : str
        Its name in messages, if that is not the path followed by the values.
    advice : str
        What to do if the option is refused. By default, to remove one of the two options.
    """

    path: str = ""
    values: tuple[str | int, ...] = ()
    needs: Collection[Capability] = ()
    needs_for_now: Collection[Capability] = ()
    removes: Mapping[Capability, str] = field(default_factory=dict)
    name: str = ""
    advice: str = ""

    def __str__(self) -> str:
        if self.name:
            return self.name
        if not self.values:
            return self.path
        return f"{self.path} {' or '.join(map(str, self.values))}"
