"""The FederatedJob: the description of a job, used both as a local file and as a Kubernetes
resource.

Read `models` first, which defines every field. `loading` reads job files, `compatibility` says
which options cannot be combined, and `crd` generates the CustomResourceDefinition from the models.

Field names are camelCase in files and in the API, snake_case in Python.
"""

from __future__ import annotations

from fedcore.spec.indexes import format_indexes, parse_indexes
from fedcore.spec.models import (
    API_VERSION,
    KIND,
    Aggregation,
    DataEntry,
    FederatedJob,
    Quorum,
    Simulation,
    Site,
    Spec,
    Workload,
    local_tls,
)
from fedcore.spec.status import Condition, Status

__all__ = [
    "API_VERSION",
    "KIND",
    "Aggregation",
    "Condition",
    "DataEntry",
    "FederatedJob",
    "Quorum",
    "Simulation",
    "Site",
    "Spec",
    "Status",
    "Workload",
    "format_indexes",
    "local_tls",
    "parse_indexes",
]
