"""``spec.coordinator``: the coordinator's pod and checkpoints."""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

import re
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.spec.field_types import Image, ObjectName
from fedcore.spec.rules import broken_rule, rule, rules

_S3_URL = r"^s3://[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/[A-Za-z0-9_][A-Za-z0-9_.=-]*)+/?$"
_EPHEMERAL = "self.?ephemeral.orValue(false)"
_NOT_EPHEMERAL = "an ephemeral run directory has no storage; remove ephemeral or the storage"
_NOT_CREATED = "whenDeleted applies only to a volume that the operator creates; remove it"


def _check_s3_url(url: str) -> str:
    if not re.fullmatch(_S3_URL, url):
        raise ValueError(
            "must be s3://BUCKET/PREFIX, such as s3://my-bucket/runs/mnist; "
            "the prefix may contain letters, digits and _ . = - /"
        )
    return url.rstrip("/")


class CheckpointSpec(Model):
    """Storage of the run directory, with checkpoints and model. On Kubernetes, the default is the
    profile's bucket, or a volume.
    """

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!(has(self.claimName) && has(self.volumeClaimTemplate))",
                "set claimName or volumeClaimTemplate, not both",
            ),
            rule(
                f"!{_EPHEMERAL}"
                " || !(has(self.claimName) || has(self.volumeClaimTemplate) || has(self.url))",
                _NOT_EPHEMERAL,
            ),
            rule(
                "!has(self.whenDeleted) || has(self.volumeClaimTemplate)"
                f" || !(has(self.claimName) || has(self.url) || {_EPHEMERAL})",
                _NOT_CREATED,
            ),
        )
    )

    volume_claim_template: dict[str, Any] | None = None
    """PersistentVolumeClaim to create for the job. If unset, the job's profile decides size and
    StorageClass."""
    claim_name: ObjectName | None = None
    """Existing PersistentVolumeClaim to use. It is kept when the job is deleted."""
    url: (
        Annotated[
            str,
            Field(max_length=400, json_schema_extra={"pattern": _S3_URL}),
            AfterValidator(_check_s3_url),
        ]
        | None
    ) = None
    """Location of this run in object storage, ``s3://BUCKET/PREFIX``. It holds checkpoints, events
    and results, so that a coordinator can continue on any machine. A volume is then not needed."""
    when_deleted: Literal["Retain", "Delete"] | None = None
    """What happens to the claim that the operator created when the job is deleted, including by its
    TTL. If unset, the job's profile decides, and its default is ``Retain``."""
    ephemeral: bool | None = None
    """Use no volume. The model is then lost when the job ends, and a restarted coordinator begins
    at round 1."""
    keep: int = Field(3, ge=2, le=1000)
    """Number of checkpoints to keep. At least 2, because a crash can damage the latest one. It can
    be changed while the job is suspended or has ended."""

    @property
    def needs_claim(self) -> bool:
        """Whether the operator creates a PersistentVolumeClaim for the job."""
        if self.volume_claim_template is not None:
            return True
        # Without any of these, the model would be lost by accident.
        return not (self.claim_name or self.url or self.ephemeral)

    @model_validator(mode="after")
    def _check_storage(self) -> Self:
        if self.volume_claim_template is not None and self.claim_name is not None:
            raise broken_rule("claimName", "set claimName or volumeClaimTemplate, not both")
        storages = (self.volume_claim_template, self.claim_name, self.url)
        if self.ephemeral and any(storage is not None for storage in storages):
            raise broken_rule("ephemeral", _NOT_EPHEMERAL)
        if self.when_deleted is not None and not self.needs_claim:
            raise broken_rule("whenDeleted", _NOT_CREATED)
        return self


class CoordinatorSpec(Model):
    """Pod and checkpoints of the coordinator, which averages the updates."""

    image: Image | None = None
    """Container image of the coordinator. If unset, the image in the job's profile is used."""
    template: dict[str, Any] | None = None
    """Pod template of the coordinator. It is merged over secure defaults."""
    max_restarts: int = Field(3, ge=0, le=100)
    """Number of restarts after failures before the job fails with CoordinatorFailed."""
    checkpoint: CheckpointSpec = CheckpointSpec()
    """Storage of the run directory, with checkpoints and model. On Kubernetes, the default is the
    profile's bucket, or a volume."""
