"""Caveats: signs that a result is not what its author expects. The job still succeeds.

The code that notices one adds it to a `CaveatList`. From there it travels as one record, through
the report and the event ``worker_warned`` to the summary and a job's status.
`fedcore.runs.caveat_sentences` puts it into words.
"""

from __future__ import annotations

from enum import Enum, StrEnum, auto
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

from pydantic import Field

from fedcore.protocol.wire import Message

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

MAX_VALUES = 4
MAX_VALUE_CHARS = 512


class CaveatKind(StrEnum):
    """What a worker has noticed. On the wire and in files, a kind is its name in lower case."""

    SAVED_LOCAL = auto()
    """The script has left a local model in a file that looks like the job's result."""
    RELOADED_LOCAL = auto()
    """After its loop, the script has gone back to a local model."""
    RELOADED_EARLIER = auto()
    """After its loop, the script has gone back to the global model of an earlier round."""
    LOCAL_AVERAGE = auto()
    """Beside its model, the script has averaged the weights of its own training."""
    UNCHANGED = auto()
    """Tensors that get gradients have never changed."""
    IDLE_ROUND = auto()
    """In some round, no optimizer was seen to take a step, and no parameter has changed."""
    REPLACED_BUFFERS = auto()
    """The first global model has changed buffers that training leaves alone, such as a scaler."""
    KNOWN_FAULT = auto()
    """See `fedcore.tasks.known_faults`."""
    HALF_PRECISION = auto()
    """Trained parameters are stored in float16 or bfloat16, which rounds small steps away."""
    FROZEN_BASE = auto()
    """Most of each update is parameters that are frozen, and that no optimizer holds."""
    RATE_JUMPED = auto()
    """The script sets the learning rate by hand, and was resumed within an epoch."""
    OTHER_ROWS = auto()
    """It was resumed within an epoch, and its data did not come out the same again."""
    PARTIAL_SUMS = auto()
    """What it adds up in its own variables lacks the batches before a restart."""
    OTHER_SETTINGS = auto()
    """It began with other settings after a restart, although its code and arguments were the same.
    They may come from a checkpoint of its own."""
    STREAM_WEIGHT = auto()
    """Its number of samples is unknown, as with a stream."""
    NO_UPLOAD = auto()
    """FedCore has turned off a trainer's ``push_to_hub``."""
    NO_BEST_MODEL = auto()
    """FedCore has turned off a trainer's ``load_best_model_at_end``."""
    PERSONAL_UNTRAINED = auto()
    """A worker that only evaluates has personal layers, which nobody has trained."""
    EVALUATED_PART = auto()
    """Such a worker's script has evaluated fewer samples than it has loaded for training."""
    MISCOUNTED_CASES = auto()
    """A metric by class has more or fewer cases than the evaluation has samples."""
    SAMPLES_UNDERCOUNTED = auto()
    """A task that has stopped early has reported only the samples that it has seen."""
    STATE_LOST = auto()
    """The worker no longer has its client state, and has rejoined without it."""
    RARE_CHECKPOINTS = auto()
    """The worker saves its training less often than the job asks, because that takes too long."""
    EPOCH_CUT_SHORT = auto()
    """The worker was restarted in ``fedcore.sync``, so its script skipped the rest of the epoch."""


RETIRED = frozenset(
    {
        CaveatKind.KNOWN_FAULT,
        CaveatKind.RATE_JUMPED,
        CaveatKind.OTHER_ROWS,
        CaveatKind.PARTIAL_SUMS,
        CaveatKind.OTHER_SETTINGS,
        CaveatKind.STREAM_WEIGHT,
        CaveatKind.NO_UPLOAD,
        CaveatKind.NO_BEST_MODEL,
        CaveatKind.PERSONAL_UNTRAINED,
        CaveatKind.EVALUATED_PART,
        CaveatKind.MISCOUNTED_CASES,
        CaveatKind.SAMPLES_UNDERCOUNTED,
        CaveatKind.EPOCH_CUT_SHORT,
    }
)
"""The kinds that only stored runs have. Their causes are now fixed, refused, or told elsewhere."""
ON_SPEED = frozenset({CaveatKind.FROZEN_BASE, CaveatKind.RARE_CHECKPOINTS})
"""The kinds that travel like caveats, but only cost time. They become remarks on a job's speed."""


class Release(Enum):
    """When a caveat may leave a site, or any other worker that masks its updates or adds noise."""

    NEVER = auto()
    AT_END = auto()
    """Once the job is over, so that it does not show a round."""
    AT_ONCE = auto()


class CaveatRule(NamedTuple):
    """How a kind of caveat is handled."""

    release: Release = Release.NEVER
    names_tensors: bool = False
    """Whether its values are names in the global model. No other values ever leave a site."""
    is_about_a_round: bool = False
    """Whether it concerns the worker's last update that has counted. The coordinator makes that
    round its value, and it still holds if the run is continued with other code."""


_AT_ONCE = CaveatRule(Release.AT_ONCE)
RULES = dict.fromkeys(CaveatKind, CaveatRule()) | {
    CaveatKind.SAVED_LOCAL: _AT_ONCE,
    CaveatKind.RELOADED_LOCAL: _AT_ONCE,
    CaveatKind.RELOADED_EARLIER: _AT_ONCE,
    CaveatKind.LOCAL_AVERAGE: _AT_ONCE,
    # That an update or a part of it is zero depends on the records, which its masks have to hide.
    CaveatKind.UNCHANGED: CaveatRule(Release.AT_END),
    CaveatKind.IDLE_ROUND: CaveatRule(Release.AT_END),
    CaveatKind.REPLACED_BUFFERS: CaveatRule(Release.AT_END, names_tensors=True),
    CaveatKind.KNOWN_FAULT: _AT_ONCE,
    CaveatKind.HALF_PRECISION: _AT_ONCE,
    CaveatKind.FROZEN_BASE: _AT_ONCE,
    CaveatKind.RATE_JUMPED: _AT_ONCE,
    CaveatKind.OTHER_ROWS: _AT_ONCE,
    CaveatKind.PARTIAL_SUMS: _AT_ONCE,
    CaveatKind.OTHER_SETTINGS: _AT_ONCE,
    CaveatKind.STREAM_WEIGHT: _AT_ONCE,
    CaveatKind.NO_UPLOAD: _AT_ONCE,
    CaveatKind.NO_BEST_MODEL: _AT_ONCE,
    CaveatKind.PERSONAL_UNTRAINED: _AT_ONCE,
    CaveatKind.STATE_LOST: CaveatRule(Release.AT_ONCE, is_about_a_round=True),
    CaveatKind.RARE_CHECKPOINTS: _AT_ONCE,
    CaveatKind.EPOCH_CUT_SHORT: CaveatRule(Release.AT_ONCE, is_about_a_round=True),
}
"""The rule of each kind. A kind that is not listed never leaves a site.

Before you let one leave, make sure that it does not depend on the records, or say so in
docs/explanation/disclosure.md.
"""


class Caveat(Message):
    """Something that a worker has noticed, and that qualifies the job's result."""

    kind: CaveatKind
    worker: str = Field(default="", max_length=128)
    """The worker or its site. The coordinator fills it in."""
    values: tuple[Annotated[str, Field(max_length=MAX_VALUE_CHARS)], ...] = Field(
        default=(), max_length=MAX_VALUES, fail_fast=True
    )
    """Details for its sentence, such as the names of tensors."""

    @property
    def rule(self) -> CaveatRule:
        """The rule of its kind."""
        return RULES[self.kind]


class CaveatList:
    """What has been noticed so far: the latest caveat of each kind, in the order of the kinds."""

    def __init__(self, caveats: Iterable[Caveat] = ()) -> None:
        self._by_kind = {caveat.kind: caveat for caveat in caveats}

    def __iter__(self) -> Iterator[Caveat]:
        # A fixed order cannot carry anything out of a sandbox.
        return (self._by_kind[kind] for kind in CaveatKind if kind in self._by_kind)

    def __len__(self) -> int:
        return len(self._by_kind)

    @property
    def kinds(self) -> tuple[CaveatKind, ...]:
        """The kinds of the caveats."""
        return tuple(caveat.kind for caveat in self)

    def add(self, kind: CaveatKind, *values: object) -> None:
        """Add a caveat. Only the first values are kept, as short texts."""
        texts = tuple(str(value)[:MAX_VALUE_CHARS] for value in values[:MAX_VALUES])
        self._by_kind[kind] = Caveat(kind=kind, values=texts)

    def extend(self, caveats: Iterable[Caveat]) -> None:
        """Add caveats."""
        for caveat in caveats:
            self.add(caveat.kind, *caveat.values)


def drop_unknown_kinds(caveats: Any) -> Any:
    """Return a report's raw list of caveats without those of an unknown kind.

    A newer worker may send such kinds, which must not invalidate its report. Anything malformed is
    passed on, for validation to refuse.
    """
    if not isinstance(caveats, list):
        return caveats
    known = tuple(CaveatKind)
    return [entry for entry in caveats if not isinstance(entry, dict) or entry.get("kind") in known]
