"""What a data steward or a code reviewer can see and do.

The console and the commands both use this module.
"""

from __future__ import annotations

import difflib
import time
from typing import TYPE_CHECKING, Literal, NamedTuple

from fedcore._util.files.sync import write_atomically
from fedcore.shipping.archive import read_archive
from fedcore.shipping.errors import ProjectError
from fedcore_studies.federation.errors import SiteStoreError
from fedcore_studies.federation.site.decisions import Approval, DecisionLog, Review, SiteDecision
from fedcore_studies.federation.site.frozen_data import DataChanges, DataVault
from fedcore_studies.federation.site.records import MAX_MESSAGE_CHARS, JobRecord
from fedcore_studies.federation.site.store.site_store import SiteStore
from fedcore_studies.federation.site.verdicts import Sharing

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore_studies.federation.site.decisions import Action, Decisions
    from fedcore_studies.federation.site.records import OfferRecord, SiteRecord, StudyRecord

_CHANGED = "the request has changed since it was shown to you; read it again"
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
        before = _lines(self.previous)
        after = self.lines
        if before is None or after is None or max(len(before), len(after)) > _MAX_DIFF_LINES:
            return []
        return list(difflib.unified_diff(before, after, lineterm=""))[2:]


def _lines(content: bytes | None) -> list[str] | None:
    if content is None or b"\0" in content:
        return None
    # Where Python ends a line, unlike `str.splitlines`.
    lines = (line.decode(errors="backslashreplace") for line in content.splitlines())
    return [line if line.isprintable() else "".join(map(_visible, line)) for line in lines]


def _visible(character: str) -> str:
    return character if character.isprintable() or character == "\t" else ascii(character)[1:-1]


class Steward:
    """Reads a site's studies and jobs, and records people's decisions.

    ``fedcore site run`` acts on them within a second.

    ``by`` is the name of the person who acts, and ``version`` is the `OfferRecord.version` that
    this person was shown. All methods raise ValueError with a message for that person.
    """

    def __init__(self, state_dir: Path, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self.state_dir = state_dir
        self.store = SiteStore(state_dir)
        self.vault = DataVault(self.store.folder)

    def site(self, *, with_archive: bool = True) -> SiteRecord:
        """Return the studies and their jobs. Reading the archived jobs takes longer."""
        record = self.store.read_site(with_archive=with_archive)
        if record is None:
            raise ValueError(
                f"no site has run in {self.state_dir}; start fedcore site run, or pass its "
                "--state-dir"
            )
        return record

    def job(self, name: str) -> JobRecord:
        """Return the job with this ID or name.

        Among several with one name, those that have ended do not count.
        """
        if not self.store.database.exists():
            self.site()  # explains that
        _namespace, _, short_name = name.rpartition("/")
        jobs = self.store.find_jobs([short_name])
        named = [job for job in jobs if name in {job.offer.name, job.qualified_name}]
        with_id = [job for job in jobs if job.id == name]
        matches = with_id or [job for job in named if job.state != "ended"] or named
        if len(matches) != 1:
            raise ValueError(
                f"{len(matches) or 'no'} jobs are named {name}; fedcore site jobs lists all jobs "
                "with their IDs"
            )
        return matches[0]

    def record(self, name: str) -> OfferRecord:
        """Return the study's request with this ID, or else the `job` with this ID or name."""
        requests = {request.id: request for request in self.store.read_requests()}
        return requests.get(name) or self.job(name)

    def study(self, study_id: str) -> StudyRecord:
        """Return the study with this ID."""
        study = self.site(with_archive=False).studies.get(study_id)
        if study is None:
            raise ValueError(f"there is no study {study_id}")
        return study

    def find(self, name: str) -> tuple[str, OfferRecord | None]:
        """Look up a study, a request or a job by its ID or name.

        Return the ID of its study, and its `record`, which is None for a study itself.
        """
        site = self.site(with_archive=False)
        job_ids = [job.id for job in self.store.find_jobs([name])]
        # A job without terms has a study of the same ID and name.
        studies = [
            study.id
            for study in site.studies.values()
            if name in {study.id, study.name} and study.id not in job_ids
        ]
        if not studies:
            record = self.record(name)
            return record.study_id, record
        # After a hub has replaced its key, its studies exist under the old key too.
        current = [study_id for study_id in studies if site.studies[study_id].hub in site.hub_keys]
        studies = current or studies
        matches = studies + job_ids
        if len(matches) > 1:
            raise ValueError(f"{name} is ambiguous; use one of the IDs {', '.join(matches)}")
        return studies[0], None

    def source_changes(
        self, study: StudyRecord, record: OfferRecord | None = None
    ) -> DataChanges | None:
        """Return how a new copy of the table would differ from a study's frozen data.

        With a ``record``, the new copy would follow the codebook that it offers. Without one, it
        would be a refresh. Return None if there is no frozen data, or no reason for a new copy.
        """
        if study.frozen is None or study.frozen_use is None or not study.frozen.path.exists():
            return None
        datasets = self.site(with_archive=False).datasets
        dataset = datasets.get(study.frozen_use.name, study.frozen_use.dataset)
        if record is None:
            codebook = study.frozen.codebook
            has_changed = self.vault.has_changed(study.id, dataset, study.frozen)
        else:
            codebook = record.offer.study.codebook
            has_changed = codebook != study.frozen.codebook
        if not has_changed:
            return None
        return self.vault.compare(study.id, dataset, study.frozen, codebook)

    def save_mapping(self, name: str, version: str, by: str, text: str) -> None:
        """Replace the mapping of a `record`'s study. Once that has started, it needs a refresh."""
        with self.store.deciding() as decisions:
            record = self.record(name)
            if version != record.version:
                raise ValueError(_CHANGED)
            decisions.append(self._decision("mapped", record.study_id, by))
            self.vault.mappings.mkdir(exist_ok=True)
            write_atomically(self.vault.mappings / f"{record.study_id}.yaml", text)

    def decisions(self, subject: str) -> Decisions:
        """Return what has been decided about the study, the request or the job with this ID."""
        return DecisionLog().extended(self.store.read_decisions_on(subject)).on(subject)

    def code(self, job_id: str) -> list[CodeFile]:
        """Return the files that the hub has sent for a job. Nothing is unpacked or imported.

        They are compared with the study's last reviewed archive, or else with the site's.
        """
        job = self.job(job_id)
        if job.source != "hub" or not job.verdict.files:
            return []
        previous_sha256 = self._find_previous_code(job)
        current = self._read_code(job.offer.code_sha256)
        previous = {} if previous_sha256 is None else self._read_code(previous_sha256)
        names = sorted(current | previous)
        return [CodeFile(name, current.get(name), previous.get(name)) for name in names]

    def _find_previous_code(self, job: JobRecord) -> str | None:
        """Return the digest of the last reviewed archive, preferring those of the job's study."""
        candidates = []
        log = DecisionLog().extended(self.store.read_decisions())
        for subject, decisions in log.by_subject.items():
            is_same_study = subject == job.study_id
            for review in decisions.reviews:
                sha256 = review.offer.code_sha256
                is_itself = is_same_study and sha256 == job.offer.code_sha256
                if not is_itself and self.store.archive(sha256).exists():
                    candidates.append((is_same_study, review.number, sha256))
        if not candidates:
            return None
        _is_same_study, _number, sha256 = max(candidates)
        return sha256

    def request_trial(self, name: str) -> None:
        """Ask for a trial of a `record`, or for another one.

        Code that is not built in is tried only after its approval.
        """
        request = SiteDecision(action="tried", subjects=(self._open(name).id,), at=self._clock())
        self._add(request)

    def review(self, name: str, version: str, by: str) -> None:
        """Approve a job's code for its whole study. It runs only if the study is approved too."""
        by = check_name(by)
        reviewers = self.site(with_archive=False).reviewers
        with self.store.deciding() as decisions:
            job = self._open(name, version)
            is_readable = job.verdict.files and job.verdict.is_approvable
            if not (isinstance(job, JobRecord) and job.source == "hub" and is_readable):
                reason = f": {job.why}" if job.why else ""
                raise ValueError(f"{job.offer.name} has no code to review{reason}")
            if by not in reviewers:
                raise ValueError(
                    f"{by} is not one of this site's code reviewers: {', '.join(reviewers)}"
                )
            review = Review(
                subjects=(job.study_id,),
                by=by,
                at=self._clock(),
                offer=job.offer,
                is_confined=job.verdict.is_confined,
            )
            decisions.append(review)

    def approve(
        self,
        name: str,
        version: str,
        by: str,
        *,
        metrics: bool = True,
        comparison: bool = False,
        ask_each: bool = False,
        force: bool = False,
    ) -> None:
        """Consent to a `record`, also after declining, and to its study if it ``decides_study``.

        For the study, ``metrics`` and ``comparison`` choose what else is shared, where the policy
        leaves that open, and ``ask_each`` makes each further job wait for an approval. ``force``
        accepts `Verdict.risk`.
        """
        with self.store.deciding() as decisions:
            record = self._open(name, version)
            verdict = record.verdict
            self._check_approvable(record)
            assert verdict.use is not None
            changes_defaults = not metrics or comparison or ask_each
            if changes_defaults and not record.decides_study:
                raise ValueError("those choices were made for the whole study when it was approved")
            if verdict.risk and not force:
                raise ValueError(f"{verdict.risk}; accept that risk explicitly, or decline")

            subjects = {record.id, record.study_id} if record.decides_study else {record.id}
            shared_metrics = record.asked_metrics if metrics else ()
            approval = Approval(
                subjects=tuple(sorted(subjects)),
                by=check_name(by),
                at=self._clock(),
                offer=record.offer,
                use=verdict.use,
                sharing=Sharing(metrics=shared_metrics, comparison=comparison),
                ask_each=ask_each,
                warnings=verdict.warnings,
            )
            if isinstance(record, JobRecord) and record.people_at_risk is not None:
                approval.accepted_people = record.people_at_risk.id
                approval.note = f"Accepted the risk: {verdict.risk}."
            decisions.append(approval)

    def _check_approvable(self, record: OfferRecord) -> None:
        if not record.verdict.is_approvable or record.state not in {"waiting", "declined"}:
            reason = f" ({record.why})" if record.why else ""
            raise ValueError(
                f"{record.offer.name} is not waiting for approval: it is {record.state}{reason}"
            )
        # A page about one job must not undo a withdrawal that the site has yet to notice.
        declines = [self.decisions(name).last_decline for name in (record.id, record.study_id)]
        is_unnoticed = max(declines) > record.verdict.last_decline
        if is_unnoticed and record.offer.study.terms is not None:
            raise ValueError(_CHANGED)

    def decline(self, subject: str, by: str, note: str = "") -> None:
        """Decline the study with this ID or a `record`, or withdraw, which stops its workers.

        The organizer gets the note.
        """
        is_charged = False
        if subject not in self.site(with_archive=False).studies:
            record = self.record(subject)
            subject = record.id
            is_charged = isinstance(record, JobRecord) and bool(record.charges)
        earlier = self.decisions(subject)
        # It is a withdrawal if there was consent. A charged job has had that of its study.
        has_agreed = (is_charged or earlier.approval) and not earlier.declined
        action: Action = "withdrew" if has_agreed else "declined"
        self._stop(self._decision(action, subject, by, _check_message(note)))

    def manage(
        self, study_id: str, action: Literal["paused", "resumed", "refreshed"], by: str
    ) -> None:
        """Pause an approved study, let it go on, or give its next jobs a new copy of the table."""
        study = self.study(study_id)
        earlier = self.decisions(study.id)
        if earlier.approval is None or earlier.declined:
            raise ValueError(f"{study.name} is not approved")
        decision = self._decision(action, study.id, by)
        if action == "paused":
            self._stop(decision)
        else:
            self._add(decision)

    def tell(self, name: str, by: str, text: str) -> None:
        """Send the organizer exactly this text, such as `OfferRecord.error` once it has been read.

        It replaces an earlier note.
        """
        decision = self._decision("told", self.record(name).id, by, _check_message(text))
        if not decision.note:
            raise ValueError("the message is empty")
        self._add(decision)

    def _decision(self, action: Action, subject: str, by: str, note: str = "") -> SiteDecision:
        return SiteDecision(
            action=action, subjects=(subject,), by=check_name(by), at=self._clock(), note=note
        )

    def _add(self, decision: SiteDecision) -> None:
        with self.store.deciding() as decisions:
            decisions.append(decision)

    def _stop(self, decision: SiteDecision) -> None:
        """Record a decision that has to stop workers, even if the store cannot be written."""
        try:
            self._add(decision)
        except SiteStoreError as error:
            self.store.leave_pending(decision)
            if decision.note:
                raise ValueError(
                    f"your decision takes effect, but without its note: {error}"
                ) from None

    def _open(self, name: str, version: str | None = None) -> OfferRecord:
        record = self.record(name)
        if record.state == "ended":
            raise ValueError(f"{record.offer.name} has ended")
        if version not in {None, record.version}:
            raise ValueError(_CHANGED)
        return record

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
    name = " ".join(name.split())
    if not 0 < len(name) <= _MAX_NAME_CHARS or not name.isprintable():
        raise ValueError(f"enter your name, with at most {_MAX_NAME_CHARS} characters")
    return name


def _check_message(text: str) -> str:
    """Return the text as one line that XML-RPC can carry."""
    characters = (character if character.isprintable() else " " for character in text)
    text = " ".join("".join(characters).split())
    if len(text) > MAX_MESSAGE_CHARS:
        raise ValueError(
            f"the message has {len(text)} characters; shorten it to {MAX_MESSAGE_CHARS}"
        )
    return text
