"""Leader election with a Lease, so that only one operator acts at a time.

A leader that loses the Lease exits.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event
from fedcore_operator.clients.permissions import LEASE
from fedcore_operator.errors import LeaseLostError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from fedcore_operator.clients.kubernetes_api import ApiResponse, KubernetesApi

LEASE_SECONDS = 15
_RENEW_DEADLINE_SECONDS = 10.0
_RETRY_SECONDS = 2.0


class LeaderElector:
    """Acquires, renews and releases the Lease."""

    def __init__(
        self, kube: KubernetesApi, namespace: str, identity: str, clock: Callable[[], float]
    ) -> None:
        self._kube = kube
        self._namespace = namespace
        self.identity = identity
        self._clock = clock
        self._observed: object = None
        """The other holder and its time of renewal, as last read."""
        self._observed_at = 0.0
        """When this process first read them. Only its own clock is used, because of clock skew."""
        self._lease: Mapping[str, Any] | None = None
        """Our Lease as last written."""
        self.renewed_at: float | None = None
        """When the Lease was last acquired or renewed; None for a follower."""

    async def acquire(self) -> None:
        """Wait until this process holds the Lease."""
        while not await self._try_acquire():  # noqa: ASYNC110 - only a request can find out
            await asyncio.sleep(_RETRY_SECONDS)
        log_event("lease_taken", holder=self.identity)

    async def renew(self) -> None:
        """Renew the Lease for as long as the process runs.

        Raises
        ------
        LeaseLostError
            The Lease could not be renewed for ten seconds, or another process holds it.
        """
        while True:
            await asyncio.sleep(_RETRY_SECONDS)
            assert self.renewed_at is not None
            deadline = self.renewed_at + _RENEW_DEADLINE_SECONDS
            try:
                async with asyncio.timeout(deadline - self._clock()):
                    renewed = await self._try_acquire()
            except TimeoutError:
                renewed = False
            next_attempt = self._clock() + _RETRY_SECONDS
            if not renewed and next_attempt >= deadline:
                raise LeaseLostError(
                    f"could not renew the Lease {LEASE} for {_RENEW_DEADLINE_SECONDS:.0f} s"
                )

    async def release(self) -> None:
        """Release the Lease, so that another process can take over at once."""
        if self._lease is None:
            return
        spec = {
            **self._lease["spec"],
            "holderIdentity": "",
            "leaseDurationSeconds": 1,
            "renewTime": _now(),
        }
        await self._kube.update({**self._lease, "spec": spec})

    async def _try_acquire(self) -> bool:
        """Take or renew the Lease if possible, and return whether this process holds it."""
        started = self._clock()
        response = await self._kube.get(self._manifest({}))
        claim = {
            "holderIdentity": self.identity,
            "leaseDurationSeconds": LEASE_SECONDS,
            "renewTime": _now(),
        }
        # The first operator creates the Lease.
        if response.status.code == 404:
            created = await self._kube.create(self._manifest({**claim, "acquireTime": _now()}))
            return self._store(created, started)
        if not response.ok:
            log_event("lease_unreadable", at="warning", error=response.status.message[:256])
            return False

        spec = dict(response.body.get("spec") or {})
        holder = spec.get("holderIdentity")
        if holder != self.identity:
            if holder and not self._has_expired(spec):
                # This process was the leader, and must stop acting at once.
                if self._lease is not None:
                    raise LeaseLostError(f"the Lease {LEASE} was taken by {holder}")
                return False
            spec["acquireTime"] = _now()
            spec["leaseTransitions"] = int(spec.get("leaseTransitions") or 0) + 1
        # The update fails if another process has written the Lease since it was read.
        updated = await self._kube.update({**response.body, "spec": spec | claim})
        return self._store(updated, started)

    def _has_expired(self, spec: Mapping[str, Any]) -> bool:
        """Return whether another holder's Lease has not changed for its whole duration."""
        renewal = (spec.get("holderIdentity"), spec.get("renewTime"))
        if renewal != self._observed:
            self._observed = renewal
            self._observed_at = self._clock()
        duration = float(spec.get("leaseDurationSeconds") or LEASE_SECONDS)
        return self._clock() - self._observed_at > duration

    def _store(self, response: ApiResponse, started: float) -> bool:
        """Remember the Lease if it was written, and return whether it was."""
        if response.ok:
            self._lease = response.body
            self.renewed_at = started
        return response.ok

    def _manifest(self, spec: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": LEASE, "namespace": self._namespace},
            "spec": dict(spec),
        }


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
