"""Turn the records of a site's database from format 1 into format 2.

Only the entrypoints of the built-in analyses differ. Approvals and charges have to follow them, or
each job of such an analysis would ask again, and count against its study a second time.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from fedcore.protocol.format_1 import upgrade_entrypoint
from fedcore_studies.federation.site.records import JobRecord
from fedcore_studies.federation.site.store.database import digest_of, verified
from fedcore_studies.federation.site.store.job_rows import JobRows, write_job

if TYPE_CHECKING:
    from sqlite3 import Connection

_ENTRYPOINT = re.compile(r'(?<="entrypoint":")[^"]+')


def upgrade_records(connection: Connection) -> None:
    """Convert the records within the caller's transaction. Those of format 2 stay as they are."""
    decisions = connection.execute("SELECT number, record, digest FROM decisions").fetchall()
    for number, record, digest in decisions:
        upgraded = _rename(verified(record, digest))
        connection.execute(
            "UPDATE decisions SET record = ?, digest = ? WHERE number = ?",
            (upgraded, digest_of(upgraded), number),
        )

    for is_archived in (False, True):
        for job in JobRows(connection, f"is_archived = {is_archived:d}").parse():
            write_job(connection, _upgrade_job(job), is_archived=is_archived)


def _upgrade_job(job: JobRecord) -> JobRecord:
    text = _rename(job.model_dump_json(by_alias=True))
    upgraded = JobRecord.model_validate_json(text, strict=False)
    offers = zip((job.offer, *job.runs), (upgraded.offer, *upgraded.runs), strict=True)
    digests = {old.spec_sha256: new.spec_sha256 for old, new in offers}
    charges = tuple(digests.get(charge, charge) for charge in job.charges)
    return upgraded.model_copy(update={"charges": charges})


def _rename(record: str) -> str:
    return _ENTRYPOINT.sub(lambda match: upgrade_entrypoint(match[0]), record)
