"""Refuse a worker that claims far more samples than all others together, which is usually a mistake
such as counting bytes.

The verdict does not depend on the order of registration: until all claims are known, a suspect
worker is only asked to wait.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore._util.text import first_names
from fedcore.aggregation.algorithms import ALGORITHMS
from fedcore.engine.feature import Feature, refuse
from fedcore.engine.messages import Fault
from fedcore.engine.state import EndRequest
from fedcore.protocol.capabilities import Capability
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Hello, Welcome
    from fedcore.spec import Spec

MAX_RATIO = 1000


def weights_by_samples(spec: Spec) -> bool:
    """Return whether a job averages trained weights by samples.

    A strategy without ``train`` fits its model from sums or statistics.
    """
    trains = spec.strategy is None or "train" in spec.strategy.methods
    return (
        trains
        and spec.client_privacy is None
        and Capability.SAMPLE_WEIGHTS not in ALGORITHMS[spec.aggregation.algorithm].option.removes
    )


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

    def check_worker(self, hello: Hello) -> Fault | None:
        """Refuse a worker whose claim is out of proportion, or let it wait while missing claims
        could change the verdict.
        """
        if (index := self._suspect(hello)) is None:
            return None
        if not (missing := self._missing(index)):
            return refuse(self._describe("this worker", hello.samples))
        # Those workers can report a count only if rounds take place.
        if self._counted_late - self._claims.keys():
            return None
        problem = self._describe("it", hello.samples)
        return Fault(
            FaultCode.BUSY,
            f"waiting for {first_names(missing, 3)} to register, because so far {problem}",
        )

    def on_register(self, hello: Hello, welcome: Welcome) -> Welcome:
        """Record the claim of a worker that has loaded its data."""
        if hello.samples_unknown:
            self._counted_late.add(welcome.index)
        elif hello.samples:
            self._counted_late.discard(welcome.index)
            self._claims[welcome.index] = hello.samples
        return welcome

    def evictions(self) -> Iterable[tuple[Worker, str]]:
        """Return the worker with the largest claim, if the claims known by now show it to be out of
        proportion.
        """
        index = max(self._claims, key=self._claims.__getitem__, default=None)
        worker = (
            None if index is None or index in self._counted_late else self.state.members.at(index)
        )
        if (
            worker is None
            or self._counted_late - self._claims.keys()
            or not self._is_excessive(worker.index, worker.samples)
        ):
            return ()
        return [(worker, f"it claims more than {MAX_RATIO:,} times the samples of the others")]

    def check_close(self, current: Round) -> EndRequest | None:
        """Fail the job if a count that was first reported with an update is out of proportion.

        That update is already part of the round's sum, so the sum must not become a global model.
        """
        if not self._counted_late:
            return None
        samples = {index: current.results[index].samples for index in current.counted}
        self._claims |= {
            index: max(samples[index], self._claims.get(index, 0))
            for index in self._counted_late & samples.keys()
        }
        index = max(samples, key=samples.__getitem__)
        if not self._is_excessive(index, samples[index]) or self._missing(index):
            return None
        return EndRequest(
            EndReason.UPDATES_REJECTED, self._describe(self._name(index), samples[index])
        )

    def save(self) -> dict[str, Any]:
        """Save the claims, so that the verdict does not depend on who returns first after a
        restart.
        """
        return {
            "claims": {str(index): samples for index, samples in self._claims.items()},
            "counted_late": sorted(self._counted_late),
        }

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the claims."""
        self._claims = {int(index): samples for index, samples in saved.get("claims", {}).items()}
        self._counted_late = set(saved.get("counted_late", ()))

    def _suspect(self, hello: Hello) -> int | None:
        """Return the worker's index if its claim is out of proportion to the known ones, else None.

        A suspect claim is recorded too, because the other workers are judged against it.
        """
        index = self.state.members.find_index(hello)
        if (
            not isinstance(index, int)
            or hello.samples_unknown
            or not self._is_excessive(index, hello.samples)
        ):
            return None
        holder = self.state.members.at(index)
        if holder is None or not holder.live:
            self._claims[index] = hello.samples
        return index

    def _is_excessive(self, index: int, samples: int) -> bool:
        workers = self.state.spec.workers
        if samples <= MAX_RATIO or workers.sample_limit(index) is not None:
            return False
        trainers = workers.trainers
        return (
            0
            < MAX_RATIO
            * sum(
                claim
                for other, claim in self._claims.items()
                if other != index and other < trainers
            )
            < samples
        )

    def _missing(self, index: int) -> list[str]:
        """Return the names of the other workers whose claims are still to come."""
        workers = self.state.spec.workers
        suspended = {slot for site in workers.sites if site.suspended for slot in site.slots}
        settled = {index, *self._claims, *suspended, *(worker.index for worker in self.state.gone)}
        return [self._name(other) for other in range(workers.trainers) if other not in settled]

    def _name(self, index: int) -> str:
        return self.state.spec.workers.display_name(index, self.state.members.names.get(index))

    def _describe(self, who: str, samples: int) -> str:
        """Explain a refusal.

        The refused worker reads the text, so it must not reveal the others' sample counts.
        """
        return (
            f"{who} claims {samples} samples, more than {MAX_RATIO:,} times as many as all others "
            "together, which would then have almost no weight; correct the count, or allow it by "
            f"setting spec.workers.maxSamples to at least {samples}"
        )
