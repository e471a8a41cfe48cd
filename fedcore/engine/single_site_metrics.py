"""Find the metrics that only one site has reported, whose pooled value is that site's own."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from fedcore.engine.slots import sites_by_slot

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.spec import Spec


def find_single_site_metrics(spec: Spec, evaluations: Mapping[int, ClientMetrics]) -> list[str]:
    """Return the metrics that only one site has reported, in a job with several sites."""
    if len(spec.workers.sites) <= 1:
        return []
    site_at = sites_by_slot(spec)
    # Collect the sites that report each metric. None stands for the workers that belong to no site,
    # because the job's organizer runs them.
    reporters: dict[str, set[str | None]] = defaultdict(set)
    for index, evaluation in evaluations.items():
        site = site_at[index].name if index in site_at else None
        for name in (*evaluation.metrics, *(evaluation.statistics or ())):
            reporters[name].add(site)
    return sorted(
        name for name, sites in reporters.items() if len(sites) == 1 and None not in sites
    )
