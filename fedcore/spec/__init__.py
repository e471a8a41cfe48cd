"""The FederatedJob: the description of a job, as a local file and as a Kubernetes resource.

Read `models` first, which puts the job together from its `sections`. `loading` reads job files,
`compatibility` says which options cannot be combined, `immutability` which fields cannot change,
`releases` what an older release cannot read, and `crd` generates the CustomResourceDefinition from
the models.

Field names are camelCase in files and in the API, snake_case in Python.
"""

from __future__ import annotations

from fedcore.spec.indexes import format_indexes, parse_indexes
from fedcore.spec.models import API_VERSION, KIND, FederatedJob, Spec, local_tls
from fedcore.spec.sections.aggregation import Aggregation
from fedcore.spec.sections.quorum import Quorum
from fedcore.spec.sections.simulation import Simulation
from fedcore.spec.sections.study import StudySpec
from fedcore.spec.sections.task import ProjectSpec
from fedcore.spec.sections.workers import DataEntry, Site, Workers
from fedcore.spec.sections.workload import Workload
from fedcore.spec.status import Condition, Status

__all__ = [
    "API_VERSION",
    "KIND",
    "Aggregation",
    "Condition",
    "DataEntry",
    "FederatedJob",
    "ProjectSpec",
    "Quorum",
    "Simulation",
    "Site",
    "Spec",
    "Status",
    "StudySpec",
    "Workers",
    "Workload",
    "format_indexes",
    "local_tls",
    "parse_indexes",
]
