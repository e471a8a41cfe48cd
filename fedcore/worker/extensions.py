"""The parts of a worker that do not belong to training, and that its caller passes in."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus

if TYPE_CHECKING:
    from collections.abc import Callable
    from threading import Event

    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import Order, Welcome
    from fedcore.simulation.baselines.trainer import ComparisonWriter
    from fedcore.worker.gate import Gate
    from fedcore.worker.session import SiteProof


@dataclass(frozen=True, slots=True)
class LateDelivery:
    """The final model of a job that has ended while the worker's site was away."""

    welcome: Welcome
    """The job's terms."""
    order: Order
    """The order to finish, which the worker has missed."""
    file: bytearray
    end_reason: str
    """Why the job has ended."""


@dataclass(frozen=True, slots=True)
class SiteParts:
    """What a worker needs if it has a policy or a site's key."""

    create_policy_gate: Callable[[WorkerOptions], Gate]
    prove_site: SiteProof
    download_late: Callable[[WorkerOptions, Event], LateDelivery]
    """Downloads the final model for ``--finish-only``, and retries until the event is set."""


@dataclass(frozen=True, slots=True)
class WorkerExtensions:
    """Everything that is passed in. ``fedcore worker`` passes all that its options need."""

    site: SiteParts | None = None
    write_comparison: ComparisonWriter | None = None
    """Writes the worker's own report on its baseline. Without it, there is no such report."""

    def site_parts_for(self, options: WorkerOptions) -> SiteParts | None:
        """Return the site's parts, or None if a worker with these options needs none.

        Raises
        ------
        WorkerExitError
            They are needed but missing. Such a worker must not start, because it would ignore its
            policy, or trust a coordinator that it has not verified.
        """
        if not options.belongs_to_site:
            return None
        if self.site is None:
            message = (
                "this worker cannot enforce --policy or use --site-key, because it was started "
                "without the parts of a site; start it with fedcore worker"
            )
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, message))
        return self.site
