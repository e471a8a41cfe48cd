"""Write and read jobs.

A job has its study's codebook in each offer, in its approval and in its copy of the table. Such
*parts* are stored once, and a job's row has their digests.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, TypeVar

from pydantic import BaseModel

from fedcore.spec import StudySpec
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.decisions import Approval
from fedcore_studies.federation.site.frozen_data import FrozenCopy
from fedcore_studies.federation.site.records import JobRecord
from fedcore_studies.federation.site.store.database import digest_of, verified

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from sqlite3 import Connection

_Model = TypeVar("_Model", bound=BaseModel)
_IN_PARTS: dict[str, Any] = {"offer": True, "runs": True, "approval": True, "data": {"frozen"}}


def write_job(connection: Connection, job: JobRecord, *, is_archived: bool) -> None:
    """Add or replace a job."""
    packer = _JobPacker()
    record = packer.pack(job)
    connection.execute(
        """INSERT INTO jobs (id, name, is_archived, record, digest) VALUES (?, ?, ?, ?, ?)
        ON CONFLICT (id) DO UPDATE
        SET is_archived = excluded.is_archived, record = excluded.record, digest = excluded.digest
        """,
        (job.id, job.offer.name, is_archived, record, digest_of(record)),
    )
    _set_parts(connection, job.id, packer.parts)


def delete_job(connection: Connection, job_id: str) -> None:
    """Delete a job, and the parts that no other job has."""
    connection.execute("DELETE FROM jobs WHERE id = ?", (job_id,))
    _set_parts(connection, job_id, {})


def _set_parts(connection: Connection, job_id: str, parts: Mapping[str, str]) -> None:
    """Link a job to exactly these parts, given by digest, and delete those that no job uses."""
    rows = connection.execute("SELECT digest FROM job_parts WHERE job = ?", (job_id,))
    earlier = {digest for (digest,) in rows}
    for digest in parts.keys() - earlier:
        connection.execute("INSERT OR IGNORE INTO parts VALUES (?, ?)", (digest, parts[digest]))
        connection.execute("INSERT INTO job_parts VALUES (?, ?)", (job_id, digest))
    for digest in earlier - parts.keys():
        connection.execute("DELETE FROM job_parts WHERE job = ? AND digest = ?", (job_id, digest))
        users = connection.execute("SELECT job FROM job_parts WHERE digest = ? LIMIT 1", (digest,))
        if not users.fetchall():
            connection.execute("DELETE FROM parts WHERE digest = ?", (digest,))


class _JobPacker:
    """Turns a job into JSON, and collects its ``parts`` by digest."""

    def __init__(self) -> None:
        self.parts: dict[str, str] = {}

    def pack(self, job: JobRecord) -> str:
        fields = job.model_dump(mode="json", by_alias=True, exclude=_IN_PARTS)
        fields["offer"] = self._add_offer(job.offer)
        fields["runs"] = [self._add_offer(offer) for offer in job.runs]
        if job.approval is not None:
            fields["approval"] = self._add_model(job.approval)
        if job.data is not None and job.data.frozen is not None:
            fields["data"]["frozen"] = self._add_model(job.data.frozen)
        return json.dumps(fields)

    def _add_offer(self, offer: Offer) -> str:
        fields = offer.model_dump(mode="json", exclude={"study"})
        fields["study"] = self._add_model(offer.study)
        if "codebook" in offer.parameters:
            fields["parameters"]["codebook"] = self._add_text(offer.parameters["codebook"])
        return self._add_text(json.dumps(fields))

    def _add_model(self, model: BaseModel) -> str:
        return self._add_text(model.model_dump_json(by_alias=True))

    def _add_text(self, text: str) -> str:
        digest = digest_of(text)
        self.parts[digest] = text
        return digest


class JobRows:
    """The jobs that meet an SQL condition.

    Parsing takes longer than fetching, so call `parse` after the transaction, which blocks writers.
    """

    def __init__(self, connection: Connection, condition: str, values: Sequence[str] = ()) -> None:
        jobs = f"SELECT record, digest FROM jobs WHERE {condition} ORDER BY position"  # noqa: S608 - a constant
        parts = f"""SELECT digest, record FROM parts WHERE digest IN (
            SELECT digest FROM job_parts WHERE job IN (SELECT id FROM jobs WHERE {condition})
        )"""  # noqa: S608 - as above
        self._rows = connection.execute(jobs, values).fetchall()
        self._parts: dict[str, str] = dict(connection.execute(parts, values))
        self._models: dict[str, Any] = {}

    def parse(self) -> list[JobRecord]:
        """Return the jobs, oldest first."""
        return [self._parse_job(verified(*row)) for row in self._rows]

    def _parse_job(self, record: str) -> JobRecord:
        fields = json.loads(record)
        fields["offer"] = self._find_offer(fields["offer"])
        fields["runs"] = [self._find_offer(digest) for digest in fields["runs"]]
        if "approval" in fields:
            fields["approval"] = self._find_model(fields["approval"], Approval)
        data = fields["data"]
        if data is not None and "frozen" in data:
            data["frozen"] = self._find_model(data["frozen"], FrozenCopy)
        return JobRecord.model_validate(fields, strict=False)

    def _find_offer(self, digest: str) -> Offer:
        fields = json.loads(self._find_text(digest))
        fields["study"] = self._find_model(fields["study"], StudySpec)
        parameters = fields["parameters"]
        if "codebook" in parameters:
            parameters["codebook"] = self._find_text(parameters["codebook"])
        return Offer.model_validate(fields, strict=False)

    def _find_model(self, digest: str, kind: type[_Model]) -> _Model:
        if digest not in self._models:
            self._models[digest] = kind.model_validate_json(self._find_text(digest), strict=False)
        model: _Model = self._models[digest]
        return model

    def _find_text(self, digest: str) -> str:
        return verified(self._parts.get(digest, ""), digest)
