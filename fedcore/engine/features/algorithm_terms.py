"""Refuse a worker that would ignore a setting of local training, or equal weights.

A worker in another language skips the members of a welcome that it does not know.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine.feature import Feature, refuse
from fedcore.protocol.work_terms import list_used_fields

if TYPE_CHECKING:
    from fedcore.engine.inputs_and_effects import Fault
    from fedcore.protocol.messages import Hello
    from fedcore.spec import Spec


def algorithm_fields(spec: Spec) -> list[str]:
    """Return the paths of the job's fields that a worker must not silently ignore.

    If there are any, the job admits only workers that promise this with `Hello.algorithm_terms`.
    """
    # Leave out the planned epochs. They concern only scripts, which only FedCore's worker runs.
    binding_terms = spec.work_terms.model_copy(update={"planned_epochs": None})
    fields = [field.path for field in list_used_fields(binding_terms)]
    workers_apply_weights = spec.masking is not None or spec.simulation is not None
    if spec.aggregation.has_equal_weights and workers_apply_weights:
        fields.append("aggregation.weighting")
    return fields


class AlgorithmTerms(Feature):
    """For a job that has any of the `algorithm_fields`."""

    def admit(self, hello: Hello) -> Fault | None:
        """Refuse a worker that does not know these terms."""
        if hello.algorithm_terms:
            return None
        fields = ", ".join(algorithm_fields(self.state.spec))
        return refuse(f"this worker would ignore {fields}; see algorithm_terms in the protocol")
