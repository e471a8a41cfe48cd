"""Start the processes of hubs and sites from a fork server, which saves seconds for each job.

The server is a new interpreter that only imports libraries. It reads no key, data or project, and
each of its forks serves one job.
"""

import os

from fedcore._util.process.launcher import Launcher, limit_threads
from fedcore.spec.analyses import BUILT_IN_ANALYSES

_COMMON_MODULES = (
    "fedcore.cli.main",
    "fedcore.cli.process_command",
    "fedcore.cli.warm_up",
    *(analysis.entrypoint.partition(":")[0] for analysis in BUILT_IN_ANALYSES.values()),
    "fedcore.spec.loading",
    "numpy.ma",
    "numpy.random",
)
HUB_MODULES = (
    "fedcore.coordinator.config",
    "fedcore.coordinator.main",
    "fedcore_studies.federation.coordinator_api",
    "fedcore.strategy.server",
    "fedcore_studies.federation.warm_up",
)
SITE_MODULES = (
    "fedcore_studies.analyses.tables.columns",
    "fedcore_studies.analyses.tables.delimited",
    "fedcore_studies.federation.site.gate.worker_parts",
    "fedcore_studies.federation.site.trial_process",
    "fedcore.reporting.baseline_comparison",
    "fedcore.worker.main",
    "fedcore.worker.worker",
    "pathspec",
)


def warm_launcher(modules: tuple[str, ...]) -> Launcher:
    """Start the fork server. If it lacks the extra ``tables``, processes start cold."""
    limit_threads(os.environ)
    return Launcher(_COMMON_MODULES + modules)
