"""The script's side of ``fedcore export``: make sure that the model stays the global one."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import first_names
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from fedcore.integrations.scripts.script_side.model import ScriptModel
    from fedcore.tasks.task import Weights

_MAX_NAMES = 5
_ENOUGH_DISTINCT_BYTES = 10


class ExportedModel(NamedTuple):
    """What the command needs to judge the files that a script has written."""

    initial_marker: bytes
    global_marker: bytes
    """See `fedcore.integrations.scripts.checks.saved_models`. Empty if no marker tells the two
    apart."""
    personal: list[str]
    frozen: list[str]
    """The names of the tensors that the global model does not supply."""
    saving_line: str
    """A line of Python that would save such a model."""


class ExportCheck:
    """Follows a model from before its global weights are loaded to the end of the script."""

    def __init__(self, model: ScriptModel) -> None:
        self._model = model
        self._initial_markers = model.all_markers()
        self._global_markers: list[bytes] = []
        self._global_weights: Weights = {}

    def after_load(self, weights: Weights) -> None:
        """Keep the global model, in arrays that the script cannot change."""
        self._global_weights = weights
        self._global_markers = self._model.all_markers()

    def check(self) -> None:
        """Raise `TaskRefusedError` if the script has changed any tensor of the global model."""
        changed = self._model.differing_tensors(self._global_weights)
        if changed:
            raise TaskRefusedError(
                f"the script changes the global model ({first_names(changed, _MAX_NAMES)}), so its "
                "files may hold another one; after the loop, do not train or load a checkpoint, "
                "and call model.eval() before using the model; without fedcore.epochs, skip the "
                "training if the first fedcore.sync(...).is_over"
            )

    def finish(self) -> ExportedModel:
        """Call `check`, and describe the model."""
        self.check()
        model = self._model
        return ExportedModel(
            _distinguishing_marker(self._initial_markers, self._global_markers),
            _distinguishing_marker(self._global_markers, self._initial_markers),
            list(model.personal),
            list(model.frozen),
            model.saving_line(),
        )


def _distinguishing_marker(markers: list[bytes], others: list[bytes]) -> bytes:
    """Return the marker that best tells one model from another one with the same tensors."""
    shared = set(others)
    differing = [marker for marker in markers if marker not in shared]
    # Among equals, this takes the first: a model may be saved without the head that trains it.
    return max(differing, key=_distinctiveness, default=b"")


def _distinctiveness(marker: bytes) -> int:
    # The more different bytes a marker has, the less likely it is to be in a file by chance.
    return min(len(set(marker)), _ENOUGH_DISTINCT_BYTES)
