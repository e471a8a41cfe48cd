"""Move the model and the client state between a script's objects and its worker."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from xxhash import xxh3_128

from fedcore._util.process.memory import release_freed_memory
from fedcore.integrations.scripts.files import ScriptFiles, Shard, raw_bytes
from fedcore.integrations.scripts.opacus import History, OpacusTraining
from fedcore.integrations.scripts.script_side import link
from fedcore.integrations.scripts.script_side.state import ClientState
from fedcore.integrations.scripts.script_side.variables.own_variables import OwnVariables
from fedcore.integrations.scripts.script_side.variables.script_code import ScriptCode
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.seeds import draws_privacy_noise, reseed

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.integrations.scripts.messages import ScriptJob
    from fedcore.integrations.scripts.script_side.model import ScriptModel
    from fedcore.tasks.task import Weights


class _Loaded(NamedTuple):
    """The arguments of `Handover._restore`."""

    state: bytes
    noisy_steps: History
    weights: Weights


class Handover:
    """Loads what the worker sends, and writes what it collects.

    Parameters
    ----------
    job : ScriptJob
    model : ScriptModel
    objects : sequence
        What the script has passed beside its model.
    own_objects : sequence
        FedCore's own counters and checks, whose state is kept in the same way.
    keeps_variables : bool
        Whether the script's own variables are part of the state.
    """

    def __init__(
        self,
        job: ScriptJob,
        model: ScriptModel,
        objects: Sequence[Any],
        own_objects: Sequence[Any],
        *,
        keeps_variables: bool,
    ) -> None:
        self._job = job
        self._model = model
        self._files = ScriptFiles(Path(job.files))
        self.state = ClientState([*own_objects, model, *objects], self._files)
        # After the client state, which must not save the generators that this gives to Opacus.
        self.opacus = OpacusTraining(model.value, objects)
        # A sum is refused if the script's files import Opacus, but a library may do that for it.
        if self.opacus.is_used and link.process.has_made_sum:
            raise TaskRefusedError(
                "the script's sums across sites have no noise, so the epsilon of Opacus would not "
                "hold; use public values instead"
            )
        self._kept: _Loaded | None = None

        self.code = ScriptCode(link.process.project)
        passed = [*objects, *self.state.owners]
        self.variables = OwnVariables(self.code, job.code, model, passed, is_on=keeps_variables)
        self.has_variables = True
        """False after loading a state without them: one of format 3, or after a lost disk."""
        self._current: bytes | None = None
        """The state that was saved or loaded last, unless the script has trained since."""

    def save_state(self, *, is_within_epoch: bool, defers_file: bool = False) -> bytes:
        """Return the client state. See `ClientState.save`."""
        variables = self.variables.save(is_within_epoch=is_within_epoch)
        self._current = self.state.save(
            variables, is_within_pass=is_within_epoch, defers_file=defers_file
        )
        return self._current

    def begin_training(self) -> None:
        """Forget the last saved state, which training is about to leave."""
        self.state.latest_arrays.forget()
        self._current = None

    def read_arrays(self) -> Weights:
        """Return the arrays that the worker has sent last."""
        return self._files.read_weights({})

    def load(self, state: bytes, noisy_steps: History) -> bool:
        """Restore a client state, and load the model that the worker has sent.

        Return whether the script's variables were restored. From one round to the next they are
        not, and so keep their identities and what ``evaluate`` has put into them.
        """
        self._kept = None
        is_other_state = state != self._current
        self._restore(state, noisy_steps, weights=None)
        return is_other_state and self.has_variables

    def keep_loaded(self, state: bytes, noisy_steps: History) -> None:
        """Keep the arguments and the model of the latest `load`, for `load_again`."""
        self._kept = _Loaded(state, noisy_steps, self.read_arrays())

    def keep_checkpoint(self, state: bytes, model_file: str) -> None:
        """Keep a client state and a result of `store_model`, for `load_again`."""
        # A script that has taken steps with Opacus writes no checkpoints.
        self._kept = _Loaded(state, [], self._files.map_state(model_file))

    def load_again(self, *, is_at_batches: bool = False) -> None:
        """Load what was kept, and so undo whatever the script has changed since.

        Until it is at its batches, its variables are those of the epoch's start.
        """
        assert self._kept is not None
        self._current = None
        self._restore(*self._kept, is_at_batches=is_at_batches)

    def forget_loaded(self) -> None:
        """Free the model that was kept."""
        self._kept = None

    def _restore(
        self,
        state: bytes,
        noisy_steps: History,
        weights: Weights | None,
        *,
        is_at_batches: bool = False,
    ) -> None:
        """Load a client state, and these weights or else those in the worker's file."""
        variables = self.state.load(state)  # first, because an object's state may include the model
        if state != self._current:
            self.has_variables = variables is not None
            if self.has_variables:
                self.variables.restore(variables, is_at_batches=is_at_batches)
        self._current = state
        self.opacus.restore(noisy_steps)
        release_freed_memory()
        if weights is None:
            weights = self._files.read_weights(self._model.memory())
        self._model.load(weights)

        # Privacy noise must not come from the restored generators, which would repeat earlier
        # noise or follow the script's public seed.
        if draws_privacy_noise():
            inputs = [weights, state, noisy_steps]
            reseed("round", self._job.index, os.environ.get("RANK"), inputs=inputs)

    def write_model(self, extra: Weights) -> str:
        """Write the model and ``extra`` arrays to the worker's file.

        Of several processes, only the first writes, unless each has a shard. Each returns a hash of
        what should be the same in all, so that the worker can compare them. A single process
        returns an empty string.
        """
        weights: dict[str, Any] = self._model.weights()  # arrays or shards
        if self._model.is_sharded:
            self._files.write_shards(weights | extra, is_first=self._is_first_process())
        elif self._is_first_process():
            self._files.write_weights(weights | extra)
        if self._job.processes == 1:
            return ""
        whole = {name: entry for name, entry in weights.items() if not isinstance(entry, Shard)}
        return self._hash(whole)

    def store_model(self) -> str:
        """Store this process's local model durably, and return its file's name.

        Return an empty string if the first process stores the same.
        """
        if not self._is_first_process() and not self._model.is_sharded:
            return ""
        return self._files.write_state(self._own_weights())

    def _own_weights(self) -> dict[str, Any]:
        """Return the arrays of the model, or this process's shards of them."""
        weights: dict[str, Any] = self._model.weights()
        return {
            name: entry.values if isinstance(entry, Shard) else entry
            for name, entry in weights.items()
        }

    def _is_first_process(self) -> bool:
        return self._job.processes == 1 or os.environ["RANK"] == "0"

    def hash_model(self) -> str:
        """Return a hash of the model's trained tensors."""
        return self._hash(self._own_weights())

    def _hash(self, weights: Weights) -> str:
        """Hash the trained tensors. Buffers may differ by process, or change in validation."""
        digest = xxh3_128()
        for name, array in weights.items():
            is_trained = name not in self._model.roles  # the others are buffers, or are frozen
            if is_trained:
                digest.update(raw_bytes(array))
        return digest.hexdigest()
