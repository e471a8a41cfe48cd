"""The final model of a job that has succeeded, for the sites that were away at its end.

Such a site is offered the job in the phase `fedcore_studies.federation.offers.DELIVERING`. Its
workers download the model with ``fedcore.model``, part by part, and call the task's ``finish``
without registering. The site then reports the job as done.
"""

from __future__ import annotations

import hashlib
from collections import deque
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from fedcore.engine.saved_state import EngineState
from fedcore.engine.state import GlobalModel
from fedcore.engine.welcome import make_welcome
from fedcore.protocol.auth.keys import is_signed
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.events import CheckpointWritten
from fedcore.protocol.messages import Base, FaultCode, Welcome
from fedcore.protocol.run_files import EVENTS, VERSIONS
from fedcore.runs.event_reader import read_end, read_events
from fedcore.runs.model_files import read_checkpoint_state

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.protocol.auth.keys import Challenger
    from fedcore.spec import Site, Spec

PART_BYTES = 4 * 2**20


class FinishTerms(BaseModel):
    """What a worker would have learned from its registration and from the order to finish."""

    welcome: Welcome
    base: Base
    counted: int
    """The last round that included the worker's update. It selects the client state."""
    reason: str
    """Why the job has ended."""


class FinalModel:
    """Serves the last checkpoint of a run that has succeeded.

    Raises ValueError if the run has none, or has not ended.
    """

    def __init__(self, run_dir: Path) -> None:
        end = read_end(run_dir)
        # The newest file on disk could be an earlier model, if the final one was lost.
        written = deque(read_events(run_dir / EVENTS, CheckpointWritten), maxlen=1)
        if end is None or not written:
            raise ValueError("the run has no final model")
        self._reason = end.reason
        self._file = run_dir / VERSIONS / f"{written[0].version:06d}.safetensors"
        try:
            state = read_checkpoint_state(self._file)
        except OSError as error:
            raise ValueError(f"cannot read {error.filename}: {error.strerror}") from None
        self._run_id = state["run_id"]
        self._saved = EngineState.model_validate(state)

    def sign_part(
        self, coordinator: Challenger, token: str, spec: Spec, site: Site, *, index: int, part: int
    ) -> dict[str, Any]:
        """Return the result of ``fedcore.model`` for one of a site's workers.

        The caller has checked that the site is owed the model.

        Raises
        ------
        RpcFaultError
            The slot is not the site's, or the model has no such part.
        OSError
            The model cannot be read.
        """
        if index not in site.slots or index >= spec.workers.replicas:
            raise RpcFaultError(FaultCode.UNAUTHORIZED, f"this site does not have the slot {index}")
        if not 0 <= part * PART_BYTES < self._saved.size_bytes:
            raise RpcFaultError(FaultCode.BAD_REQUEST, f"the model has no part {part}")
        with self._file.open("rb") as file:
            file.seek(part * PART_BYTES)
            data = file.read(PART_BYTES)
        terms = self._make_finish_terms(spec, index).model_dump_json()
        return {
            "terms": terms,
            "data": data,
            "signature": coordinator.sign(_statement(token, index, part, terms, data)),
        }

    def _make_finish_terms(self, spec: Spec, index: int) -> FinishTerms:
        saved = self._saved
        evaluator = index - spec.workers.trainers if index >= spec.workers.trainers else None
        welcome = make_welcome(spec, self._run_id, evaluator=evaluator).model_copy(
            update={"index": index}
        )
        base = GlobalModel(saved.version, saved.base, saved.size_bytes).to_wire()
        # Without an entry, the worker is to assume that all of its updates were included.
        last_counted_round = saved.counted.get(index, saved.version)
        return FinishTerms(
            welcome=welcome,
            base=base,
            counted=last_counted_round,
            reason=self._reason,
        )


def read_part(
    coordinator_key: str, token: str, index: int, part: int, answer: object
) -> tuple[FinishTerms, bytes]:
    """Return the content of a result of ``fedcore.model``.

    Raise ValueError unless it is valid and signed with this key.
    """
    match answer:
        case {"terms": str(terms), "data": bytes(data), "signature": str(signature)}:
            if is_signed(coordinator_key, signature, _statement(token, index, part, terms, data)):
                return FinishTerms.model_validate_json(terms), data
    raise ValueError("the final model is not signed with the coordinator's key")


def _statement(token: str, index: int, part: int, terms: str, data: bytes) -> bytes:
    return (
        f"fedcore model\n{token}\n{index}\n{part}\n{hashlib.sha256(data).hexdigest()}\n{terms}"
    ).encode()
