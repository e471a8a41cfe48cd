"""The interface of a transform."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.aggregation.tensors.update import Update
    from fedcore.protocol.capabilities import Option


class Transform:
    """Changes an update, or its weight, before it is aggregated.

    A subclass overrides one hook or both, and is listed in `fedcore.aggregation.transforms.registry.TRANSFORMS`. Workers,
    simulations and the coordinator then apply it, and jobs that lack what its `option` needs are refused.

    Parameters
    ----------
    value
        The value of the job's field.
    """

    option: ClassVar[Option]
    """The field that turns the transform on. A transform that works only in `on_server` needs ``Capability.EACH_UPDATE``."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def on_client(self, update: Update) -> None:
        """Change the update in place before it is encoded. Workers in other languages may skip this step."""

    def on_server(self, update: Update) -> bool:  # noqa: ARG002 - for subclasses
        """Change the decoded update in place before it is added, and return whether its weights have changed.

        In a simulation, the worker calls this for each of its clients. It is not called if the coordinator sees only a sum.
        """
        return False


def apply_on_server(transforms: Iterable[Transform], update: Update) -> bool:
    """Call `Transform.on_server` of each transform in turn, and return whether the weights have changed."""
    changed = False
    for transform in transforms:
        changed |= transform.on_server(update)
    return changed
