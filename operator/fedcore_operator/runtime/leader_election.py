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
        self._observed: tuple[tuple[Any, ...], float] | None = None
        """State of another holder's Lease, and when this process first saw it. Only our own clock
        is used, because of clock skew."""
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
            try:
                async with asyncio.timeout(
                    _RENEW_DEADLINE_SECONDS - (self._clock() - self.renewed_at)
                ):
                    renewed = await self._try_acquire()
            except TimeoutError:
                renewed = False
            if (
                not renewed
                and self._clock() - self.renewed_at >= _RENEW_DEADLINE_SECONDS - _RETRY_SECONDS
            ):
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
        started = self._clock()
        response = await self._kube.get(self._manifest({}))
        if response.status.code == 404:
            first = {
                "holderIdentity": self.identity,
                "leaseDurationSeconds": LEASE_SECONDS,
                "acquireTime": _now(),
                "renewTime": _now(),
            }
            return self._store(await self._kube.create(self._manifest(first)), started)
        if not response.ok:
            log_event("lease_unreadable", at="warning", error=response.status.message[:256])
            return False
        spec: dict[str, Any] = dict(response.body.get("spec") or {})
        holder = spec.get("holderIdentity") or ""
        if holder not in {"", self.identity} and not self._has_expired(spec):
            if self._lease is not None:
                raise LeaseLostError(f"the Lease {LEASE} was taken by {holder}")
            return False
        if holder != self.identity:
            spec |= {
                "acquireTime": _now(),
                "leaseTransitions": int(spec.get("leaseTransitions") or 0) + 1,
            }
        spec |= {
            "holderIdentity": self.identity,
            "leaseDurationSeconds": LEASE_SECONDS,
            "renewTime": _now(),
        }
        return self._store(await self._kube.update({**response.body, "spec": spec}), started)

    def _has_expired(self, spec: Mapping[str, Any]) -> bool:
        state = (spec.get("holderIdentity"), spec.get("renewTime"))
        if self._observed is None or self._observed[0] != state:
            self._observed = state, self._clock()
        return self._clock() - self._observed[1] > float(
            spec.get("leaseDurationSeconds") or LEASE_SECONDS
        )

    def _store(self, response: ApiResponse, started: float) -> bool:
        if not response.ok:
            return False
        self._lease, self.renewed_at = response.body, started
        return True

    def _manifest(self, spec: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": LEASE, "namespace": self._namespace},
            "spec": dict(spec),
        }


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
