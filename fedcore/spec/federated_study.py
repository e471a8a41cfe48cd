"""The FederatedStudy: a standing request that a study's sites approve it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import ConfigDict, ValidationError

from fedcore._util.files.strict_model import Model
from fedcore.spec.rules import root_rule, rules
from fedcore.spec.sections.study import StudySpec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.spec.sections.study import StudyTerms

STUDY_KIND = "FederatedStudy"
_NAME_RULE = root_rule(
    "spec",
    "has(self.spec.terms) && self.spec.terms.name == self.metadata.name",
    "a study needs terms, and terms.name must equal metadata.name",
)


class FederatedStudy(Model):
    """Asks a study's sites to approve it and to check their tables, without running a job. Their
    answers are in the status of their FederatedSites.
    """

    model_config = ConfigDict(json_schema_extra=rules(_NAME_RULE))

    spec: StudySpec
    """The content of ``study.yaml``."""


class StoredStudy(NamedTuple):
    """A valid FederatedStudy from the API server."""

    uid: str
    """UID of its request, which is unique in the cluster and changes with the spec."""
    spec: StudySpec
    terms: StudyTerms


def parse_study(raw: Mapping[str, Any]) -> StoredStudy | None:
    """Parse a FederatedStudy; None if it is invalid."""
    metadata = raw["metadata"]
    try:
        spec = StudySpec.model_validate(raw.get("spec"))
    except ValidationError:
        return None
    if spec.terms is None or spec.terms.name != metadata["name"]:
        return None
    return StoredStudy(f"{metadata['uid']}-{metadata['generation']}", spec, spec.terms)
