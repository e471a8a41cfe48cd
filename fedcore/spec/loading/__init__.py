"""Read job files and report all their errors at once, and write jobs with all defaults.

Read `files` first. A file is parsed into a `Draft` (`yaml_reader`), changed by `overrides`, and
then validated (`validation`). Each error has file, line, field, what is wrong and what is allowed
(`error_messages`). Lines come from the YAML nodes, field paths from pydantic, and allowed values
from the models' JSON schema (`fedcore.spec.field_schema`).
"""

from fedcore.spec.loading.draft import Draft
from fedcore.spec.loading.errors import InvalidJobError, Problem
from fedcore.spec.loading.files import load_job, load_settings, read_job, resolved
from fedcore.spec.loading.overrides import apply
from fedcore.spec.loading.validation import check_draft, parse_job
from fedcore.spec.loading.yaml_reader import plain_type
from fedcore.spec.loading.yaml_writer import dump_job, dump_yaml, resolved_yaml

__all__ = [
    "Draft",
    "InvalidJobError",
    "Problem",
    "apply",
    "check_draft",
    "dump_job",
    "dump_yaml",
    "load_job",
    "load_settings",
    "parse_job",
    "plain_type",
    "read_job",
    "resolved",
    "resolved_yaml",
]
