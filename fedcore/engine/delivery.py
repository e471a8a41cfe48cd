"""Deliver the final model to sites that were offline when the job succeeded. This does not change the job's result."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine import messages as msg
from fedcore.engine.engine import Engine
from fedcore.engine.state import Stage
from fedcore.protocol.events import Event, ModelDelivered
from fedcore.protocol.messages import TaskKind
from fedcore.protocol.reasons import Phase

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import EndRequest, SharedState
    from fedcore.spec import Site


class Delivery(Engine):
    """An engine that repeats only the FINISHING stage, for the given sites, and then ends. Call `restore` before `start`.

    Parameters
    ----------
    state, protocol, features, now, active_seconds
        See `Engine`.
    sites : collection of str
        Names of the sites to wait for.
    end : EndRequest
        How the job has ended.
    seconds : float
        How long to wait.
    """

    def __init__(
        self,
        state: SharedState,
        protocol: RoundProtocol,
        features: Sequence[Feature],
        now: float,
        *,
        sites: Collection[str],
        end: EndRequest,
        seconds: float,
        active_seconds: float = 0.0,
    ) -> None:
        super().__init__(state, protocol, features, now, active_seconds=active_seconds)
        self._waiting = set(sites)
        self._end = end
        self._until = now + seconds

    @property
    def phase(self) -> Phase:
        """Phase of the job."""
        return Phase.SUCCEEDED

    def phase_for(self, site: str) -> Phase:
        """Return the phase to report to a site: running if it still lacks the model, so that it starts its workers."""
        return Phase.RUNNING if site in self._waiting and self.end is None else Phase.SUCCEEDED

    def start(self, now: float) -> list[msg.Effect]:
        """Give the ``finish`` task to the workers of the sites."""
        final = self.dispatcher.final
        sites = [site for site in self.spec.workers.sites if site.name in self._waiting]  # includes suspended sites: they may return
        final.begin(TaskKind.FINISH, [index for site in sites for index in self._slots(site)], now)
        final.stop_reason = str(self._end.reason)
        self.state.enter(Stage.FINISHING)  # without a time limit
        return self._run(now)

    def handle(self, event: msg.Input, now: float) -> list[msg.Effect]:
        """Handle an input and return its effects. Sites can still be suspended or removed."""
        if isinstance(event, msg.ChangeSpec):
            old = self.spec
            self.state.spec = old.model_copy(update={"workers": old.workers.model_copy(update={"sites": event.spec.workers.sites})})
            self.dispatcher.sessions.apply_spec(old, now)
        elif not isinstance(event, msg.EndJob):
            self.dispatcher.handle(event, now)
        return self._run(now)

    def next_deadline(self) -> float | None:
        """Return when the next `Tick` is needed."""
        return self.dispatcher.next_deadline(self._until)

    @property
    def _sites(self) -> list[Site]:
        return [site for site in self.spec.workers.sites if site.name in self._waiting and not site.suspended]

    def _slots(self, site: Site) -> list[int]:
        return sorted(index for index in site.slots if index < self.spec.workers.replicas)

    def _run(self, now: float) -> list[msg.Effect]:
        effects = self.dispatcher.run(self._advance, now)
        return [effect for effect in effects if isinstance(effect, ModelDelivered) or not isinstance(effect, Event)]

    def _advance(self, now: float) -> None:
        final = self.dispatcher.final
        for site in self._sites:
            if final.away.isdisjoint(slots := self._slots(site)):
                self._waiting.discard(site.name)
                workers = [self.members.names[index] for index in slots if index not in final.unfinished]
                self.state.record(ModelDelivered(site=site.name, workers=workers))
        if not self._sites or now >= self._until:
            self.state.stop(*self._end)
