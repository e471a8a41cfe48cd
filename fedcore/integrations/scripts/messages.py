"""What a worker and its script tell each other.

Both are processes of one user, connected by a socket in a private folder, so the messages are
pickled. Nothing from the network is. Weights are not part of any message; see
`fedcore.integrations.scripts.files`.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.integrations.scripts.opened_files import read_settings
from fedcore.protocol.caveats import CaveatList
from fedcore.protocol.work_terms import WorkTerms

if TYPE_CHECKING:
    from fedcore.integrations.scripts.export.check import ExportedModel
    from fedcore.integrations.scripts.opacus import PrivacySpent

JOB_VARIABLE = "FEDCORE_SCRIPT_JOB"
"""Environment variable with the `ScriptJob` as JSON."""


@dataclass(frozen=True, slots=True)
class ScriptJob:
    """What a script's process is started with."""

    socket: str
    argv: list[str]
    seed: int
    index: int
    replicas: int
    processes: int
    terms: WorkTerms
    files: str
    """The folder of the `fedcore.integrations.scripts.files.ScriptFiles`."""
    data: str | None = None
    """The path of the worker's data, which the script finds in ``FEDCORE_DATA``."""
    is_told_length: bool = False
    """Whether the script gets `length` among its arguments."""
    uses_torchrun: bool = False
    """Whether ``torchrun`` starts the processes, even if there is only one."""
    seed_secret: str = field(default="", repr=False)
    always_secret: bool = False
    """The fields of the worker's `fedcore.tasks.seeds.SeedSecret`."""
    writable: list[str] = field(default_factory=list)
    """For a baseline or an export, the only folders that the script may write to, starting with its
    own. Otherwise empty."""
    evaluate_only: bool = False
    """Whether the worker never trains."""
    is_export: bool = False
    """Whether the script runs only to save the final model."""
    sum_threshold: tuple[int, int | None] = (0, 0)
    """The fields of `fedcore.tasks.sums.SumThreshold`."""
    shares_seed: bool = False
    needs_samples: bool = False
    """As in `fedcore.tasks.context.RunRules`."""
    code: str = ""
    """A checksum of the script's code and arguments."""

    def to_json(self) -> str:
        """Return the value of `JOB_VARIABLE`."""
        return json.dumps(asdict(self) | {"terms": self.terms.model_dump()})

    @classmethod
    def from_json(cls, text: str) -> ScriptJob:
        """Parse the value of `JOB_VARIABLE`."""
        fields = json.loads(text)
        fields["terms"] = WorkTerms.model_validate(fields["terms"])
        return cls(**fields)

    @property
    def epochs(self) -> float | None:
        """The epochs of the whole job; None if it counts steps."""
        return self.terms.total_epochs

    @property
    def steps(self) -> int | None:
        """The steps of the whole job; None if it counts epochs."""
        return self.terms.total_steps

    @property
    def length(self) -> float | None:
        """The steps of the whole job if it counts steps, and otherwise its epochs."""
        return self.epochs if self.steps is None else self.steps


class ScriptCommand(Enum):
    """From the worker, with one argument. The script answers each with a `ScriptReply`."""

    # The client state, and the steps taken with Opacus. The global model is in the file of weights.
    LOAD = auto()
    # A `ScriptWork`. Answered with the `WaitingPlace` when the round is over.
    TRAIN = auto()
    # Run the rest of the paused epoch; whether the job is over. Answered with the client state.
    RESUME = auto()
    # Answered with a `ScriptSnapshot`; the script writes the file of weights.
    COLLECT = auto()
    # Write the file of the state that was collected. Without this command, LOAD does it.
    SAVE = auto()
    # A `ScriptSnapshot.position`, after a LOAD of the first state. Answered with the client state.
    REJOIN = auto()
    EVALUATE = auto()
    FINISH = auto()  # leave the loop


class ScriptReply(Enum):
    """From the script, with one value."""

    DONE = auto()
    ALIVE = auto()  # None; it restarts the stall clock
    PROGRESS = auto()  # a `ScriptProgress`; the script then waits for a `ScriptVerdict`
    CHECKPOINT = auto()  # a `ScriptCheckpoint`, or None after an error; then it waits again
    SUM = auto()  # a name and arrays; the script then waits for their totals
    FAILED = auto()  # a `ScriptFailure`
    ENDED = auto()  # a `ScriptEnd`


class ScriptCheckpoint(NamedTuple):
    """One process of a script, within a round."""

    state: bytes
    """The client state; see `fedcore.integrations.scripts.pickling.dump_state`."""
    round_state: bytes
    """What the round has collected so far, such as its metrics, as a pickle."""
    model_file: str
    """The name of the file with the local model, or with this process's shards of it."""


@dataclass(frozen=True, slots=True)
class ScriptWork:
    """The values of a `fedcore.tasks.Work`."""

    epochs: float
    steps: int | None
    seed: int
    round: int
    config: dict[str, Any]
    has_extra: bool
    """Whether there are extra arrays. They are in the file of weights."""
    may_stop_early: bool
    checkpoint: ScriptCheckpoint | None = None
    """Where to go on, if an earlier process has begun this round."""


class ScriptProgress(NamedTuple):
    """How much of its round a script has done."""

    done: float | None
    """None if the script only offers a checkpoint."""
    can_stop: bool
    """Whether it could leave out the rest."""
    can_save: bool = False
    """Whether a new process could go on from here."""
    skipped: int = 0
    """How many reports it has not sent since the last one."""
    can_abandon: bool = True
    """Whether it could drop a round that has closed, and keep nothing of it."""


class ScriptVerdict(NamedTuple):
    """The worker's answer to a `ScriptProgress`. All processes get the same one."""

    should_stop: bool = False
    reports_to_skip: int = 0
    """How many of the next reports not to send, because waiting for answers slows fast steps."""
    wants_checkpoint: bool = False
    """Whether to answer with a `ScriptCheckpoint`. The real verdict follows that."""


class WaitingPlace(Enum):
    """Where a script waits for its next round; see `script_side.loop`."""

    AT_START = auto()  # it has not trained yet
    BETWEEN_EPOCHS = auto()
    IN_BATCHES = auto()
    IN_SYNC = auto()
    # No script reports these two. Its worker knows them.
    ENDING = auto()  # it has been told that the job is over
    ENDED = auto()


@dataclass(frozen=True, slots=True)
class ScriptEnd:
    """What a script says when it has run to its end."""

    epochs: int = 0
    steps: int = 0
    """How far it has come, by its own count or by the job's."""
    caveats: CaveatList = field(default_factory=CaveatList)
    exported: ExportedModel | None = None


@dataclass(frozen=True, slots=True)
class ScriptFailure:
    """The error that has ended a script, as the message and detail of a `TaskSetupError`."""

    message: str
    detail: str
    is_refusal: bool = False
    """Whether it was a `TaskRefusedError`."""
    cannot_resume: bool = False
    """Whether it was a `ResumeError`."""
    missing_module: str | None = None
    """For a `ModuleNotFoundError`: the module's name, or empty if the error has none."""
    is_out_of_device_memory: bool = False
    frames: str = ""
    """See `fedcore.tasks.errors.format_frames`."""


@dataclass(frozen=True, slots=True)
class ScriptSnapshot:
    """One process of a script, before its first epoch or after a round."""

    state: bytes
    """See `fedcore.integrations.scripts.pickling.dump_state`."""
    digest: str
    """Hash of the trained weights, if there are other processes to compare it with."""
    samples: int | None
    metrics: dict[str, float]
    must_change: bool
    """Whether an unchanged model would mean that the script has trained another one."""
    privacy_spent: PrivacySpent | None
    """None unless the script has trained with Opacus."""
    caveats: CaveatList
    should_change: list[str] = field(default_factory=list)
    """After a round: the names of the tensors that training is expected to change."""
    has_stepped: bool = False
    """After a round: whether an optimizer is known to have taken a step."""
    whole_epochs: bool = False
    rows: int | None = None
    """After a round: as in `fedcore.client.task_profile.ScriptNotes`, but for this process."""
    position: list[int] | None = None
    """After a round: where a worker without this state could go on, or None if it could not."""


@dataclass(frozen=True, slots=True)
class Description:
    """What a script says when it reaches its loop."""

    snapshot: ScriptSnapshot
    roles: dict[str, str]
    fingerprint: str
    agreed: dict[str, str]
    """See `fedcore.tasks.labels.Labels.values`."""
    evaluates: bool
    partial_work: bool
    batch_size: int
    """A lower bound on the rows of a step, over all processes."""
    personal: list[str]
    """The tensors that are trained, but never sent."""
    settings: dict[str, str] = field(default_factory=read_settings)
    """The settings files that the script has read, with their checksums."""
