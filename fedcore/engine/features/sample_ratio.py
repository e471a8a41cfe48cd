"""Refuse a worker that claims far more samples than all others together.

That is usually a mistake, such as counting bytes. The verdict does not depend on the order of
registration: until all claims are known, a suspect worker is only asked to wait.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore._util.text import first_names
from fedcore.engine.feature import Feature, refuse
from fedcore.engine.inputs_and_effects import Fault
from fedcore.engine.slots import suspended_slots
from fedcore.engine.state import EndRequest
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Hello, Welcome
    from fedcore.spec import Spec

MAX_RATIO = 1000
_MAX_NAMES = 3


def weights_by_samples(spec: Spec) -> bool:
    """Return whether a job averages trained weights by samples."""
    # A strategy without `train` fits its model from sums or statistics.
    if spec.strategy is not None and "train" not in spec.strategy.methods:
        return False
    # With client-level privacy, all clients have the same weight.
    if spec.client_privacy is not None or spec.aggregation.has_equal_weights:
        return False
    return not spec.aggregation.rule.needs_each_update


class SampleRatio(Feature):
    """Compares each claim with the sum of the others.

    A worker whose samples the job limits explicitly is exempt.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._claims: dict[int, int] = {}
        """The last number of samples claimed at each index, even if that worker was refused or is
        absent."""
        self._counted_late: set[int] = set()
        """Workers that learn their samples only by training. Their claim is the largest count that
        they have reported."""

    def admit(self, hello: Hello) -> Fault | None:
        """Refuse a claim that is out of proportion, or let it wait while others are missing."""
        members = self.state.members
        index = members.find_index(hello)
        # There is nothing to judge without a claim, or without an index: `Members` turns a worker
        # away if it has no index for it.
        if isinstance(index, Fault) or hello.samples_unknown:
            return None
        if not self._is_excessive(index, hello.samples):
            return None

        # Record even a suspect claim, because the other workers are judged against it. But do not
        # overwrite the claim of a live worker at this index.
        if members.live_at(index) is None:
            self._claims[index] = hello.samples

        undeclared = self._find_undeclared(index)
        if not undeclared:
            return refuse(_describe_excess("this worker", hello.samples))
        # Some workers learn their sample count only by training. Waiting for their counts would be
        # a deadlock, because no round might take place, so this worker is admitted.
        if self._awaits_late_counts:
            return None
        names = first_names(undeclared, _MAX_NAMES)
        problem = _describe_excess("it", hello.samples)
        return Fault(FaultCode.BUSY, f"waiting for {names} to register, because so far {problem}")

    def on_register(self, hello: Hello, welcome: Welcome) -> Welcome:
        """Record the claim of a worker that has loaded its data, and judge the others again."""
        if hello.samples_unknown:
            self._counted_late.add(welcome.index)
        elif hello.samples:
            self._counted_late.discard(welcome.index)
            self._claims[welcome.index] = hello.samples
        self._evict_excessive()
        return welcome

    def _evict_excessive(self) -> None:
        """Evict the worker with the largest claim, if that has turned out to be excessive."""
        if not self._claims or self._awaits_late_counts:
            return
        index = _largest(self._claims)
        worker = self.state.members.at(index)
        # A count that came with an update is judged by `check_close`.
        if worker is None or index in self._counted_late:
            return
        if self._is_excessive(index, worker.samples):
            reason = f"it claims more than {MAX_RATIO:,} times the samples of the others"
            self.state.evictions.append((worker, reason))

    def check_close(self, current: Round) -> EndRequest | None:
        """Fail the job if a count that was first reported with an update is out of proportion.

        That update is already part of the round's sum, so the sum must not become a global model.
        """
        if not self._counted_late:
            return None
        samples = {index: current.results[index].samples for index in current.counted}
        # `_counted_late` has the workers whose count was unknown when they registered. Their
        # updates now supply their claims.
        for index in self._counted_late & samples.keys():
            self._claims[index] = max(samples[index], self._claims.get(index, 0))

        suspect = _largest(samples)
        # The job goes on if the largest count is in proportion, or if some workers have not
        # declared their counts yet.
        if not self._is_excessive(suspect, samples[suspect]) or self._find_undeclared(suspect):
            return None
        message = _describe_excess(self.state.display_name(suspect), samples[suspect])
        return EndRequest(EndReason.UPDATES_REJECTED, message)

    def save(self) -> dict[str, Any]:
        """Save the claims, so that the verdict does not depend on who returns first."""
        return {
            "claims": {str(index): samples for index, samples in self._claims.items()},
            "counted_late": sorted(self._counted_late),
        }

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the claims."""
        self._claims = {int(index): samples for index, samples in saved.get("claims", {}).items()}
        self._counted_late = set(saved.get("counted_late", ()))

    @property
    def _awaits_late_counts(self) -> bool:
        """Whether a worker that learns its samples only by training has yet to report them."""
        return not self._counted_late.issubset(self._claims)

    def _is_excessive(self, index: int, samples: int) -> bool:
        """Return whether a worker's claim is out of proportion to those that are known so far."""
        workers = self.state.spec.workers
        if samples <= MAX_RATIO or workers.sample_limit(index) is not None:
            return False
        trainers = workers.trainers
        others = sum(
            claim for other, claim in self._claims.items() if other != index and other < trainers
        )
        return others > 0 and samples > MAX_RATIO * others

    def _find_undeclared(self, index: int) -> list[str]:
        """Return the names of the other workers whose claims are still to come."""
        state = self.state
        given_up = {worker.index for worker in state.given_up_trainers}
        settled = {index} | self._claims.keys() | suspended_slots(state.spec) | given_up
        trainers = range(state.spec.workers.trainers)
        return [state.display_name(other) for other in trainers if other not in settled]


def _largest(samples: dict[int, int]) -> int:
    """Return the index of the worker with the most samples."""
    return max(samples, key=lambda index: samples[index])


def _describe_excess(who: str, samples: int) -> str:
    """Explain a refusal.

    The refused worker reads the text, so it must not reveal the others' sample counts.
    """
    return (
        f"{who} claims {samples} samples, more than {MAX_RATIO:,} times as many as all others "
        "together, which would then have almost no weight; correct the count, or allow it by "
        f"setting spec.workers.maxSamples to at least {samples}"
    )
