"""The settings of local training, as one record that is passed on whole.

`fedcore.spec.Spec.work_terms` builds it from the job. The welcome carries it to the worker, which
puts it into the task's context. From there it reaches a sandbox or a script.
"""

from __future__ import annotations

import operator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Annotated

from pydantic import Field

from fedcore.protocol.wire import Message

MAX_STEPS = 1_000_000
"""Maximum number of optimizer steps in a round."""


class StudyClass(Enum):
    """Which values of a setting a site accepts from the jobs of a study.

    docs/explanation/disclosure.md explains the classes, under "Settings of training".
    """

    FIXED = auto()
    """Only the value of the study's term with the same name, or else only the default."""
    BY_SITE = auto()
    """Only the default, unless the study has ``resultsBySite``."""
    HARMLESS = auto()
    """Any value."""


@dataclass(frozen=True, slots=True)
class JobField:
    """Where a term comes from."""

    path: str
    """Its path below ``spec``, as in the job file."""
    study_class: StudyClass

    @property
    def name(self) -> str:
        """The last part of the path."""
        return self.path.rpartition(".")[2]


class WorkTerms(Message):
    """The job's settings of local training, as `Context.terms` has them.

    Attributes
    ----------
    planned_epochs : float or None
        For a script: the job's rounds times its epochs per round, when this worker registered. With
        ``local_steps``, a round counts as one epoch.
    local_steps : int or None
        ``workload.steps``: the optimizer steps of a full round.
    proximal_mu : float, default 0.0
        ``workload.proximalMu``, the coefficient of FedProx. A task declares that it heeds this with
        the attribute ``adds_proximal_term = True``.
    """

    # A term at its default must not be sent, or it would change the signed hash of every job. None
    # is never sent; any other default needs `exclude_if`.
    planned_epochs: Annotated[float | None, JobField("plannedEpochs", StudyClass.FIXED)] = Field(
        default=None, gt=0
    )
    local_steps: Annotated[int | None, JobField("workload.steps", StudyClass.FIXED)] = Field(
        default=None, ge=1, le=MAX_STEPS
    )
    proximal_mu: Annotated[float, JobField("workload.proximalMu", StudyClass.FIXED)] = Field(
        default=0.0, ge=0, exclude_if=operator.not_
    )

    @property
    def total_epochs(self) -> float | None:
        """For a script in a job that counts epochs: those of the whole job. Otherwise None."""
        return self.planned_epochs if self.local_steps is None else None

    @property
    def total_steps(self) -> int | None:
        """For a script in a job that counts steps: those of the whole job. Otherwise None."""
        if self.planned_epochs is None or self.local_steps is None:
            return None
        return round(self.planned_epochs * self.local_steps)


def plan_epochs(rounds: int, epochs_per_round: float) -> float:
    """Return `WorkTerms.planned_epochs` for a script's job."""
    planned_rounds = max(rounds, 1)  # a job that only evaluates has none
    return planned_rounds * epochs_per_round


def _find_job_field(term: str) -> JobField:
    for annotation in WorkTerms.model_fields[term].metadata:
        if isinstance(annotation, JobField):
            return annotation
    raise TypeError(f"WorkTerms.{term} needs a JobField among its annotations")


JOB_FIELDS = {term: _find_job_field(term) for term in WorkTerms.model_fields}
"""Where each of the `WorkTerms` comes from, by its name."""


def list_used_fields(terms: WorkTerms) -> list[JobField]:
    """Return the fields of the job for those terms that differ from their defaults."""
    return [JOB_FIELDS[term] for term in terms.model_dump(exclude_defaults=True)]
