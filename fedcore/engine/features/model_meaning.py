"""Keep the agreed values with the model, and fail a job whose workers mean something else by it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature
from fedcore.engine.state import EndRequest
from fedcore.protocol.agreed_values import AgreedValues, describe_difference
from fedcore.protocol.events import ValuesAgreed
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Hello, ReportContent, Welcome

_AGREED = "agreed"


class ModelMeaning(Feature):
    """Compares each worker's agreed values with those that the model was trained with.

    ``start`` has those of ``task.initialWeights``. A worker's values become the model's only with
    its first update, so that a job which has failed on a misspelled class can be repaired.
    """

    def __init__(self, state: SharedState, start: AgreedValues) -> None:
        super().__init__(state)
        self._of_model = start
        self._is_logged = False
        """Whether the event log has `_of_model`."""
        self._of_workers: dict[int, AgreedValues] = {}
        self._has_news = False
        self._may_be_in_model = not state.spec.workers.sites
        self._is_private = state.spec.privacy is not None

    def on_register(self, hello: Hello, welcome: Welcome) -> Welcome:
        """Check a worker that trains, and note its values."""
        values = self._check(hello)
        if values.hashes:
            self._of_workers[welcome.index] = values
            self._has_news = True
        return welcome

    def on_evaluator_register(self, hello: Hello) -> None:
        """Check a worker that only evaluates."""
        self._check(hello)

    def _check(self, hello: Hello) -> AgreedValues:
        values = AgreedValues.of_worker(hello.fingerprint, hello.agreed)
        name = self._of_model.find_difference(values)
        if name is not None:
            worker = self.state.spec.workers.display_name(hello.index or 0, hello.name)
            message = describe_difference(name, self._of_model, values, worker)
            self.state.stop(EndRequest(EndReason.NON_RETRYABLE_EXIT, message))
        return values

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:  # noqa: ARG002 - the signature of the hook
        """Note that a script adds noise of its own, which only its reports show."""
        if content.claimed_epsilon and not self._is_private:
            self._is_private = True
            if self._is_logged:
                self._adopt(AgreedValues(is_in_model=False))

    def on_accept(self, worker: Worker, kind: OrderKind, content: ReportContent) -> None:  # noqa: ARG002 - as above
        """Make the workers' values those of the model, which they have now trained."""
        if kind is not OrderKind.TRAIN:
            return
        # Values may come from the records, of which a private job keeps nothing without noise.
        keeps_values = bool(self._of_workers) and not self._is_private
        # The log may have the values of the start model, which must not pass for the new model's.
        if not keeps_values and self.state.version == 0 and self._of_model.is_withheld:
            self._adopt(AgreedValues(is_in_model=False))
        if not keeps_values or not self._has_news:
            return
        self._has_news = False
        workers = self._of_workers.values()
        is_in_model = self._may_be_in_model and all(values.is_in_model for values in workers)
        hashes = {name: digest for values in workers for name, digest in values.hashes.items()}
        texts = {name: text for values in workers for name, text in values.values.items()}
        agreed = AgreedValues(hashes=hashes, values=texts, is_in_model=is_in_model)
        if agreed != self._of_model or not self._is_logged:
            self._adopt(agreed)

    def _adopt(self, agreed: AgreedValues) -> None:
        self._of_model = agreed
        self._is_logged = True
        self.state.record(ValuesAgreed(agreed=agreed))

    def save(self) -> dict[str, Any]:
        """Return the model's values, if it has any."""
        if not self._of_model.hashes:
            return {}
        return {_AGREED: {"values": self._of_model.model_dump(), "is_logged": self._is_logged}}

    def save_reported(self) -> dict[str, Any]:
        """Return the same, since the first update sets them."""
        return self.save()

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the model's values."""
        if _AGREED in saved:
            self._of_model = AgreedValues.model_validate(saved[_AGREED]["values"])
            self._is_logged = saved[_AGREED]["is_logged"]
        # A run that has trained without them in its model's file goes on so, to the same bytes.
        was_in_model = self._is_logged and self._of_model.is_in_model
        if self.state.version and not was_in_model:
            self._may_be_in_model = False
