"""What a task says about itself. The bounds are checked if the records come from a sandbox."""

from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, TypeAlias, cast, get_args

from pydantic import Field

from fedcore.protocol.messages import MAX_SAMPLES, AgreedTexts
from fedcore.protocol.settings_files import SettingsDigests

OptionalMethod: TypeAlias = Literal[
    "initial_weights",
    "roles",
    "evaluate",
    "evaluate_records",
    "patients",
    "eval_patients",
    "accepted",
    "finish",
    "fedcore_reload",
    "fedcore_save_state",
]
_OPTIONAL_METHODS: tuple[OptionalMethod, ...] = get_args(OptionalMethod)


@dataclass(frozen=True, slots=True)
class TaskProfile:
    """The sizes and abilities of a new task."""

    samples: int
    """1 if the task knows the count only after training; 0 if the worker only evaluates."""
    eval_samples: Annotated[int, Field(le=MAX_SAMPLES)]
    samples_unknown: bool
    eval_samples_unknown: bool
    fingerprint: Annotated[str, Field(max_length=1024)]
    private_batch_size: int
    """Batch size of the task's steps with differential privacy; 0 if it makes none."""
    methods: Annotated[list[OptionalMethod], Field(fail_fast=True)]
    """The optional methods that it has."""
    partial_work: bool | None = None
    """Whether the task can stop early; None if it does not say."""
    counts_steps: bool = False
    adds_proximal_term: bool = False
    """Whether the task heeds `Work.steps` and `WorkTerms.proximal_mu`."""
    batch_size: Annotated[int, Field(ge=1)] = 1
    """Samples in a step; 1 if the task does not say."""
    relays_weights: bool = False
    """Whether the task only passes the weights on to another process, and never changes them."""
    record_metrics: Annotated[list[str], Field(fail_fast=True)] | None = None
    """The metrics that its ``evaluate_records`` may return; None if it does not say."""
    agreed: AgreedTexts = field(default_factory=dict)
    """See `fedcore.tasks.labels.Labels.values`."""
    settings: SettingsDigests = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ScriptNotes:
    """What the task of a script has learned by running it."""

    whole_epochs: bool = False
    """As in `fedcore.protocol.messages.ReportContent`."""
    rows: Annotated[int, Field(ge=0)] | None = None
    """After a round by steps: a lower bound on the different rows that it read. It is not sent."""


NO_NOTES = ScriptNotes()


def read_notes(task: Any) -> ScriptNotes:
    """Return a script's latest notes, and `NO_NOTES` for any other task."""
    return cast("ScriptNotes", getattr(task, "fedcore_notes", NO_NOTES))


def read_profile(task: Any, *, trains: bool) -> TaskProfile:
    """Ask a task about itself."""
    # A task in another process has been asked there.
    if hasattr(task, "fedcore_profile"):
        return cast("TaskProfile", task.fedcore_profile)
    samples = task.samples() if trains else 0
    eval_samples = task.eval_samples() if hasattr(task, "eval_samples") else 0
    fingerprint = str(task.fingerprint()) if hasattr(task, "fingerprint") else ""
    batch_size = 0
    if trains and hasattr(task, "private_batch_size"):
        batch_size = int(task.private_batch_size())
    return TaskProfile(
        samples=_read_count(samples),
        eval_samples=_read_count(eval_samples),
        samples_unknown=samples is None,
        eval_samples_unknown=eval_samples is None,
        fingerprint=fingerprint,
        private_batch_size=batch_size,
        methods=[name for name in _OPTIONAL_METHODS if callable(getattr(task, name, None))],
        partial_work=bool(task.partial_work) if hasattr(task, "partial_work") else None,
        counts_steps=getattr(task, "counts_steps", False) is True,
        adds_proximal_term=getattr(task, "adds_proximal_term", False) is True,
        batch_size=_read_batch_size(task),
        relays_weights=getattr(task, "fedcore_relays_weights", False) is True,
        record_metrics=getattr(task, "fedcore_record_metrics", None),
        agreed=task.fedcore_agreed() if hasattr(task, "fedcore_agreed") else {},
        settings=task.fedcore_settings() if hasattr(task, "fedcore_settings") else {},
    )


def _read_batch_size(task: Any) -> int:
    # A task may use this common name for something else, such as None for all samples.
    size = getattr(task, "batch_size", None)
    return max(size, 1) if isinstance(size, int) else 1


def _read_count(samples: int | None) -> int:
    """Return a task's sample count, or the placeholder 1 if the task does not know it yet."""
    return 1 if samples is None else int(samples)
