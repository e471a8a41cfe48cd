"""What a site gives to its workers: the policy's gate, its identity, and late downloads."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.messages import Order, OrderKind
from fedcore.worker.extensions import LateDelivery, SiteParts
from fedcore_studies.federation.site.gate.gate import PolicyGate
from fedcore_studies.federation.site.identity import prove_site

if TYPE_CHECKING:
    from threading import Event

    from fedcore.client.options import WorkerOptions


def _download_late(options: WorkerOptions, stopping: Event) -> LateDelivery:
    # Slow to import, and rarely needed.
    from fedcore_studies.federation.site.gate.download import download_final_model

    terms, file = download_final_model(options, stopping)
    order = Order(
        kind=OrderKind.FINISH, round=terms.base.version, base=terms.base, counted=terms.counted
    )
    return LateDelivery(terms.welcome, order, file, terms.reason)


SITE_PARTS = SiteParts(
    create_policy_gate=PolicyGate, prove_site=prove_site, download_late=_download_late
)
