"""What a worker and its child say to each other.

The worker sends a `TaskCall`. The child answers with any number of `TaskProgress`, each of which
gets a `TaskDemand`, and then with a `TaskAnswer` or a `TaskFailure`. If a demand asks for a
checkpoint, the child's next message is a `TaskProgress` with its arrays. A sum across sites has
arrays in both directions. The child may be hostile, so each of its fields has a type and a bound.
"""

from typing import Annotated, Any, Literal, TypeAlias

from pydantic import BaseModel, ConfigDict, Field, GetPydanticSchema, TypeAdapter

from fedcore.client.exit_status import PublicCause
from fedcore.client.task_profile import NO_NOTES, OptionalMethod, ScriptNotes, TaskProfile
from fedcore.integrations.scripts.opacus import PrivacySpent
from fedcore.protocol.caveats import Caveat, CaveatKind
from fedcore.tasks.seeds import ExportedSeed

MAX_TEXT_CHARS = 2048

_Text: TypeAlias = Annotated[str, Field(max_length=MAX_TEXT_CHARS)]
_Count: TypeAlias = Annotated[int, Field(ge=0, le=2**53)]
_Amount: TypeAlias = Annotated[float, Field(ge=0, le=2**53)]
_FAIL_FAST = GetPydanticSchema(lambda kind, build: {**build(kind), "fail_fast": True})
"""For a dict, what ``Field(fail_fast=True)`` is for a list."""


class _ChildMessage(BaseModel):
    # An error takes a thousand times the memory of its cause. So unknown fields are dropped, and
    # each collection either is short or stops at its first error.
    model_config = ConfigDict(extra="ignore", ser_json_inf_nan="constants")


class TaskCall(_ChildMessage):
    """The worker's request to call a method of the task."""

    method: Literal["create", "train"] | OptionalMethod
    arguments: dict[str, Any]
    seed: ExportedSeed | None


class TaskDemand(_ChildMessage):
    """Whether the worker still needs the result, and more training."""

    superseded: bool
    time_is_up: bool = False
    wants_checkpoint: bool = False
    has_saved: bool = False
    """Whether the checkpoint that the child has just sent is on disk."""


class TaskProgress(_ChildMessage):
    """What the task has reported since the last such message."""

    kind: Literal["progress"] = "progress"
    has_advanced: bool = False
    done: float | None = Field(None, ge=0)
    can_stop: bool = False
    """Whether the task has called `fedcore.tasks.Work.time_is_up`."""
    offers_checkpoint: bool = False
    sum_name: _Text | None = None
    """Set if the task waits for the totals of the arrays that come with this message."""


class TaskFailure(_ChildMessage):
    """An error of the task. Only ``cause`` leaves the site."""

    kind: Literal["failure"] = "failure"
    is_refusal: bool = False
    message: _Text
    detail: _Text = ""
    cause: (
        Literal[PublicCause.PARAMETER, PublicCause.IMPORT, PublicCause.DATA, PublicCause.GPU_MEMORY]
        | None
    ) = None
    """Only causes that the gate counts as a failed request."""
    missing_module: _Text | None = None
    is_not_implemented: bool = False


class TaskAnswer(_ChildMessage):
    """The result of a call, apart from its arrays."""

    kind: Literal["answer"] = "answer"

    # A new task.
    profile: TaskProfile | None = None
    client_methods: list[_Text] = Field([], max_length=1000)
    roles: Annotated[dict[str, _Text], _FAIL_FAST] | None = None

    # A training or an evaluation.
    samples: _Count = 0
    metrics: Annotated[dict[_Text, float], _FAIL_FAST] = Field({}, max_length=1000)
    statistics: Annotated[dict[_Text, str], _FAIL_FAST] = Field({}, max_length=1000)
    declined: _Text | None = None
    noisy_sums: _Count = 0
    record_error: _Text | None = None

    caveats: tuple[Caveat, ...] = Field((), max_length=len(CaveatKind), fail_fast=True)

    # A script.
    notes: ScriptNotes = NO_NOTES
    is_paused: bool = False
    """Whether it waits in `fedcore.sync`, so that no other process can end its epoch."""
    opacus_steps: list[tuple[_Amount, _Amount, _Count]] = Field([], fail_fast=True)
    opacus_epsilon: _Amount = 0.0

    @property
    def privacy_spent(self) -> PrivacySpent:
        """What a script claims to have spent with Opacus."""
        return PrivacySpent(self.opacus_steps, self.opacus_epsilon)


ChildReply: TypeAlias = TaskProgress | TaskFailure | TaskAnswer
REPLY: TypeAdapter[ChildReply] = TypeAdapter(Annotated[ChildReply, Field(discriminator="kind")])
