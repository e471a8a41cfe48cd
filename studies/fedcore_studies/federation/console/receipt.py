"""A job's receipt: who approved it, and what left the site.

This module gathers the facts, and ``templates/receipt_rows.j2`` puts them into words.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, get_args

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.protocol.disclosure import Level
from fedcore.reporting.views.terminal import align
from fedcore_studies.federation.console.job_description import PlainTerms, describe_end
from fedcore_studies.federation.console.rendering import render
from fedcore_studies.federation.console.request import JobRequest, read_request
from fedcore_studies.federation.console.results import read_results
from fedcore_studies.federation.console.traffic import SiteTraffic
from fedcore_studies.federation.site.gate.audit import read_chain
from fedcore_studies.federation.site.job_folder import RECEIPT
from fedcore_studies.federation.site.steward import Steward

if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

    from fedcore_studies.federation.site.records import JobRecord, SiteRecord


class Receipt:
    """The facts about a job, which need not have ended."""

    def __init__(
        self, site: str, request: JobRequest, traffic: SiteTraffic, log_state: str
    ) -> None:
        self.site = site
        self.request = request
        self.traffic = traffic
        self.log_state = log_state
        job = request.job
        self.ending = job.end and describe_end(job.end)
        self.has_run = job.started_at is not None or bool(traffic.levels)

        # The log says which data was used. If it does not, name what was approved or asked for.
        self.used = traffic
        specs = [offer.spec_sha256 for offer in request.offers]
        asked = job.verdict.use if job.offer.spec_sha256 in specs else None
        approval = request.decisions.approval
        use = approval.use if approval and approval.offer.spec_sha256 in specs else asked
        if use is not None and not traffic.levels:
            self.used = SiteTraffic({use.name}, {use.level}, [use.columns])

        # Describe each offer in plain words, at the highest disclosure level that was used.
        levels = [level for level in get_args(Level) if level in self.used.levels]
        is_enforced = None not in self.used.columns  # only built-in analyses list their columns
        leaves = asked.leaves if asked else ""
        self.plain = [
            PlainTerms(offer, levels[-1], is_enforced, leaves) for offer in request.offers if levels
        ]

        # For each offer with secure aggregation, the site in each slot.
        self.rosters = [
            {slot: partner.name for partner in offer.cohort.sites for slot in partner.indexes}
            for offer in request.offers
            if offer.cohort
        ]

    @property
    def sums(self) -> list[tuple[frozenset[str], set[int]]]:
        """Each group of partners with the rounds in which it was added up, the smallest first."""
        groups: dict[frozenset[str], set[int]] = defaultdict(set)
        for slots, rounds in self.traffic.sums.items():
            partners = frozenset(map(self._name_slot, slots)) - {self.site}
            groups[partners].update(rounds)
        return sorted(groups.items(), key=lambda group: len(group[0]))

    def _name_slot(self, slot: int) -> str:
        # The audit log has only slots, so a slot that has changed hands gets all of its names.
        names = (roster.get(slot, "the organizer") for roster in self.rosters or [{}])
        return " or ".join(dict.fromkeys(names))


def make_receipts(
    steward: Steward, site: SiteRecord, requests: Sequence[JobRequest], after: int = 0
) -> list[Receipt]:
    """Return the receipts of some jobs. A damaged log gives no traffic, rather than a part.

    With ``after``, only the log's lines since the store's write with that number are checked.
    """
    audit = GuardedPath.locate(Path(site.audit), steward.state_dir)
    receipts = []
    try:
        all_lines, head = read_chain(audit, *(request.job.id for request in requests), after=after)
        lines_by_job = defaultdict(list)
        for line in all_lines:
            lines_by_job[line["id"]].append(line)
        start = " from this job's first line" if after else ""
        for request in requests:
            lines = lines_by_job[request.job.id]
            log_state = f"Unbroken{start} to line {head.line}: {head.sha256}"
            # The chain cannot show that its tail was cut off.
            if _lacks_end(request.job, lines):
                lines = []
                log_state = "Incomplete: it lacks the end of this job."
            receipts.append(Receipt(site.site, request, SiteTraffic.of(lines), log_state))
    except ValueError as error:
        log_state = f"Incomplete or changed: {error}."
    except (OSError, LookupError, TypeError, AttributeError):
        log_state = "It cannot be read."
    else:
        return receipts
    return [Receipt(site.site, request, SiteTraffic(), log_state) for request in requests]


def _lacks_end(job: JobRecord, lines: Sequence[dict[str, Any]]) -> bool:
    # A resumed job has several ends.
    ends = [line["sequence"] for line in lines if line["event"] == "ended"]
    return job.has_ended and max(ends, default=0) <= job.ended_after


def make_receipt(steward: Steward, name: str, *, checks_whole_log: bool = True) -> Receipt:
    """Return the receipt of a job. Raise ValueError if there is no such job."""
    request = read_request(steward, name)
    if not isinstance(request, JobRequest):
        raise ValueError(f"{name} is a study; each of its jobs has a receipt")  # noqa: TRY004 - the user's mistake
    site = request.study.site
    after = 0 if checks_whole_log else site.find_audit_start(request.job)
    [receipt] = make_receipts(steward, site, [request], after)
    return receipt


def receipt_text(state_dir: Path, name: str) -> str:
    """Return a job's receipt and its comparison with training alone, for the terminal."""
    receipt = make_receipt(Steward(state_dir), name)
    results = read_results(state_dir, receipt.request.job.id)
    return render("receipt.txt.j2", receipt=receipt, results=results, align=align).rstrip()


def write_receipt(state_dir: Path, name: str) -> Path:
    """Write a job's receipt into its folder as a self-contained page.

    Raise OSError, or ValueError if there is no such job.
    """
    # This happens after every job, so it must not take longer as the log grows.
    receipt = make_receipt(Steward(state_dir), name, checks_whole_log=False)
    job_id = receipt.request.job.id
    folder = GuardedPath(state_dir) / job_id
    folder.mkdir()
    (folder / RECEIPT).write(render("receipt_file.html.j2", receipt=receipt).encode())
    return state_dir / job_id / RECEIPT
