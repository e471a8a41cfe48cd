"""Fail a job whose script has trained nothing in any round, at any worker."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature
from fedcore.engine.state import EndRequest
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.round import Round

_KEY = "initial_base"


class IdleScript(Feature):
    """Compares the final model with the initial one, which takes no word from a worker."""

    _initial_base = ""
    """The checksum of the initial model; empty if it is not known."""

    def on_open(self, current: Round) -> None:
        """Note the model from which the first round starts."""
        if current.number == 1:
            self._initial_base = current.base

    def check_end(self) -> EndRequest | None:
        """Fail the job if its rounds have not changed a single bit."""
        model = self.state.model
        if model is None or model.version == 0 or model.base != self._initial_base:
            return None
        message = (
            "no round has changed the model; check that the script's loop steps an optimizer of "
            "the model that it has passed, and that its data is enough for one step"
        )
        return EndRequest(EndReason.TASK_FAILED, message)

    def save(self) -> dict[str, Any]:
        """Save the checksum of the initial model."""
        return {_KEY: self._initial_base}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the checksum of the initial model."""
        self._initial_base = saved.get(_KEY, "")
