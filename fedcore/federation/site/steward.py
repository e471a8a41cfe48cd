"""What a data steward or a code reviewer can see and do.

The console and the commands both use this module.
"""

from __future__ import annotations

import difflib
import time
from typing import TYPE_CHECKING, Literal, NamedTuple

from fedcore.federation.site.records import Approval, Decisions, Entry, Review, Sharing, SiteStore
from fedcore.shipping.archive import read_archive
from fedcore.shipping.errors import ProjectError

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.federation.site.records import JobRecord, SiteRecord

MAX_MESSAGE_CHARS = 1500
"""Maximum length of what a steward tells the organizer."""
_MAX_NAME_CHARS = 200
_MAX_DIFF_LINES = 5000
"""Comparing takes quadratic time, so longer files are only shown whole."""


class CodeFile(NamedTuple):
    """A file of the code from a hub, and the same file in the last version that was approved.

    None stands for a missing file.
    """

    name: str
    content: bytes | None
    previous: bytes | None

    @property
    def change(self) -> Literal["added", "removed", "changed", "unchanged"]:
        """How it differs from the last approved version."""
        if self.content is None or self.previous is None:
            return "removed" if self.content is None else "added"
        return "unchanged" if self.content == self.previous else "changed"

    @property
    def lines(self) -> list[str] | None:
        """Its lines, with invisible characters escaped. None if it is missing, or is not text."""
        return _lines(self.content)

    @property
    def diff(self) -> list[str]:
        """A unified diff without a header.

        It is empty unless both versions are text of moderate length.
        """
        before, after = _lines(self.previous), self.lines
        if before is None or after is None or max(len(before), len(after)) > _MAX_DIFF_LINES:
            return []
        return list(difflib.unified_diff(before, after, lineterm=""))[2:]


def _lines(content: bytes | None) -> list[str] | None:
    if content is None or b"\0" in content:
        return None
    # Where Python ends a line, unlike `str.splitlines`.
    lines = (line.decode(errors="backslashreplace") for line in content.splitlines())
    return [
        line
        if line.isprintable()
        else "".join(c if c.isprintable() or c == "\t" else ascii(c)[1:-1] for c in line)
        for line in lines
    ]


class Steward:
    """Reads a site's jobs, and records people's decisions.

    ``fedcore site run`` acts on them within a second.

    ``by`` is the name of the person who acts, and ``version`` is the `JobRecord.version` that this
    person was shown. All methods raise ValueError with a message for that person.
    """

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.store = SiteStore(state_dir)

    def site(self) -> SiteRecord:
        """Return all jobs."""
        if (record := self.store.read_site()) is None:
            raise ValueError(
                f"no site has run in {self.state_dir}; start fedcore site run, or pass its "
                "--state-dir"
            )
        return record

    def job(self, name: str) -> JobRecord:
        """Return the job with this ID or name.

        Among several with one name, those that have ended do not count.
        """
        named = [
            job for job in self.site().jobs if name in {job.offer.name, job.qualified_name, job.id}
        ]
        found = (
            [job for job in named if job.id == name]
            or [job for job in named if job.state != "ended"]
            or named
        )
        if len(found) != 1:
            raise ValueError(
                f"{len(found) or 'no'} jobs are named {name}; fedcore site jobs lists all jobs "
                "with their IDs"
            )
        return found[0]

    def decisions(self, job_id: str) -> Decisions:
        """Return what has been decided about a job."""
        return self.store.read_decisions().get(job_id, Decisions())

    def code(self, job_id: str) -> list[CodeFile]:
        """Return the files that the hub has sent for a job. Nothing is unpacked or imported.

        They are compared with the job's last reviewed archive, or else with the site's.
        """
        job = self.job(job_id)
        if job.source != "hub" or not job.files:
            return []
        reviews = [
            (name == job.id, one.review.at, one.review.code_sha256)
            for name, one in self.store.read_decisions().items()
            if one.review
        ]
        earlier = [
            one
            for one in reviews
            if (one[0], one[2]) != (True, job.code_sha256) and self.store.archive(one[2]).exists()
        ]
        now, before = (
            self._read_code(job.code_sha256),
            self._read_code(max(earlier)[2]) if earlier else {},
        )
        return [CodeFile(name, now.get(name), before.get(name)) for name in sorted(now | before)]

    def request_trial(self, job_id: str) -> None:
        """Ask for a trial, or for another one.

        Code that is not built in is tried only after its approval.
        """
        with self.store.deciding(self._open(job_id).id) as decisions:
            decisions.trial_requested_at = time.time()

    def review(self, job_id: str, version: str, by: str) -> None:
        """Approve the code from the hub. It runs only if the job is approved too."""
        job, reviewers = self._open(job_id, version), self.site().reviewers
        if job.source != "hub" or not job.files:
            raise ValueError(f"{job.offer.name} has no code to review{job.why and f': {job.why}'}")
        if (by := check_name(by)) not in reviewers:
            raise ValueError(
                f"{by} is not one of this site's code reviewers: {', '.join(reviewers)}"
            )
        with self.store.deciding(job.id) as decisions:
            decisions.review = Review(
                by=by,
                at=time.time(),
                code_sha256=job.code_sha256,
                entrypoint=job.offer.entrypoint,
                parameters=job.offer.parameters,
            )
            decisions.history.append(Entry(action="reviewed", by=by, at=decisions.review.at))

    def approve(
        self,
        job_id: str,
        version: str,
        by: str,
        *,
        metrics: bool = True,
        comparison: bool = False,
    ) -> None:
        """Consent to a job, also after declining it.

        ``metrics`` and ``comparison`` choose what else is shared, where the policy leaves that
        open.
        """
        job, by = self._open(job_id, version), check_name(by)
        if job.use is None or job.state not in {"waiting", "declined"}:
            raise ValueError(
                f"{job.offer.name} is not waiting for approval: it is "
                f"{job.state}{job.why and f' ({job.why})'}"
            )
        with self.store.deciding(job.id) as decisions:
            decisions.approval = Approval(
                by=by,
                at=time.time(),
                offer=job.offer,
                code_sha256=job.code_sha256,
                dataset=job.use.name,
                use=job.use,
                files=job.files,
                sharing=Sharing(
                    metrics=job.offer.metrics if metrics else (), comparison=comparison
                ),
                warnings=job.warnings,
            )
            decisions.declined, decisions.note = False, ""
            partners = () if job.offer.cohort is None else job.offer.cohort.sites
            keys = {partner.name: partner.public_key or "" for partner in partners}
            decisions.history.append(
                Entry(action="approved", by=by, at=decisions.approval.at, partner_keys=keys)
            )

    def decline(self, job_id: str, by: str, note: str = "") -> None:
        """Decline a job, or withdraw from it, which stops its workers and any continuation after
        its end.

        The organizer gets the note.
        """
        job, by, note = self.job(job_id), check_name(by), _check_message(note)
        with self.store.deciding(job.id) as decisions:
            had_agreed = (
                not decisions.declined and (decisions.approval or job.approved_at) is not None
            )
            decisions.declined, decisions.note = True, note
            decisions.review = None
            decisions.history.append(
                Entry(
                    action="withdrew" if had_agreed else "declined",
                    by=by,
                    at=time.time(),
                    note=note,
                )
            )

    def tell(self, job_id: str, by: str, text: str) -> None:
        """Send the organizer exactly this text, such as `JobRecord.error` once the steward has read
        it.

        It replaces an earlier note.
        """
        job, by = self.job(job_id), check_name(by)
        if not (text := _check_message(text)):
            raise ValueError("the message is empty")
        with self.store.deciding(job.id) as decisions:
            decisions.note = text
            decisions.history.append(Entry(action="told", by=by, at=time.time(), note=text))

    def _open(self, job_id: str, version: str | None = None) -> JobRecord:
        job = self.job(job_id)
        if job.state == "ended":
            raise ValueError(f"{job.offer.name} has ended")
        if version not in {None, job.version}:
            raise ValueError("the request has changed since it was shown to you; read it again")
        return job

    def _read_code(self, sha256: str) -> dict[str, bytes]:
        try:
            return {
                name: file.content
                for name, file in read_archive(
                    self.store.archive(sha256).read_bytes(), sha256
                ).items()
            }
        except (OSError, ProjectError) as error:
            raise ValueError(f"cannot read the code: {error}") from None


def check_name(name: str) -> str:
    """Return a person's name as it is recorded, or raise ValueError."""
    if not 0 < len(name := " ".join(name.split())) <= _MAX_NAME_CHARS or not name.isprintable():
        raise ValueError(f"enter your name, with at most {_MAX_NAME_CHARS} characters")
    return name


def _check_message(text: str) -> str:
    """Return the text as one line that XML-RPC can carry."""
    if (
        len(text := " ".join("".join(c if c.isprintable() else " " for c in text).split()))
        > MAX_MESSAGE_CHARS
    ):
        raise ValueError(
            f"the message has {len(text)} characters; shorten it to {MAX_MESSAGE_CHARS}"
        )
    return text
