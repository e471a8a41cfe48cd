"""What a worker and its script tell each other.

Both are processes of one user, connected by a socket in a private folder, so the messages are
pickled. Nothing from the network is. Weights are not part of any message; see
`fedcore.integrations.scripts.files`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedcore.integrations.scripts.export.check import ExportedModel
    from fedcore.integrations.scripts.opacus import PrivacySpent
    from fedcore.protocol.reasons import ModelWarning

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
    epochs: float | None
    """See `fedcore.tasks.Context.planned_epochs`."""
    files: str
    """The folder of the `fedcore.integrations.scripts.files.ScriptFiles`."""
    proximal_mu: float = 0.0
    passes_epochs: bool = False
    """Whether the script gets `epochs` among its arguments."""
    uses_torchrun: bool = False
    """Whether ``torchrun`` starts the processes, even if there is only one."""
    seed_secret: str = field(default="", repr=False)
    always_secret: bool = False
    """The fields of the worker's `fedcore.tasks.seeds.SeedSecret`."""
    writable: list[str] = field(default_factory=list)
    """For a baseline or an export, the only folders that the script may write to, starting with its
    own. Otherwise empty."""
    is_export: bool = False
    """Whether the script runs only to save the final model."""


class ScriptCommand(Enum):
    """From the worker, with one argument.

    The script answers each but ``STOP`` with a `ScriptReply`.
    """

    # The client state, and the steps taken with Opacus. The global model is in the file of weights.
    LOAD = auto()
    # The fraction of an epoch to train, whether it ends the round, and whether the round may be cut
    # short after it. Answered with whether the script has paused in `fedcore.sync`. But if the
    # round may be cut short, it is answered with whether the script can do that, and SKIP follows.
    EPOCH = auto()
    # The epochs of the round that are left out; 0 to go on. Answered in place of the EPOCH.
    SKIP = auto()
    # Run the rest of the paused epoch; whether the job is over. Answered with the client state.
    RESUME = auto()
    STOP = auto()  # the current epoch is no longer needed
    # Answered with a `ScriptSnapshot`; the first process writes the file of weights.
    COLLECT = auto()
    EVALUATE = auto()
    FINISH = auto()  # leave the loop


class ScriptReply(Enum):
    """From the script, with one value."""

    DONE = auto()
    PROGRESS = auto()  # the fraction of the current epoch that is done, or None if it is unknown
    FAILED = auto()  # a `ScriptFailure`
    ENDED = auto()  # a `ScriptEnd`


@dataclass(frozen=True, slots=True)
class ScriptEnd:
    """What a script says when it has run to its end."""

    epochs: int = 0
    """How far it has come, by its own count or by the job's."""
    warnings: list[ModelWarning] = field(default_factory=list)
    exported: ExportedModel | None = None


@dataclass(frozen=True, slots=True)
class ScriptFailure:
    """The error that has ended a script, as the message and detail of a `TaskSetupError`."""

    message: str
    detail: str
    is_refusal: bool = False
    """Whether it was a `TaskRefusedError`."""
    missing_module: str | None = None
    """For a `ModuleNotFoundError`: the module's name, or empty if the error has none."""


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
    should_change: list[str] = field(default_factory=list)
    """After a round: the names of the tensors that training is expected to change."""
    has_stepped: bool = False
    """After a round: whether an optimizer is known to have taken a step."""


@dataclass(frozen=True, slots=True)
class Description:
    """What a script says when it reaches its loop."""

    snapshot: ScriptSnapshot
    roles: dict[str, str]
    fingerprint: str
    evaluates: bool
    whole_epochs: bool
    partial_work: bool
    known_faults: list[str]
    """Warnings from `fedcore.integrations.known_faults`."""
