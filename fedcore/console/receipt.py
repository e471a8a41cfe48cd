"""A job's receipt: who approved it, and what left the site. Long texts and lists are shortened, so that it prints on one page."""

from __future__ import annotations

import os
import secrets
import textwrap
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names, one_line
from fedcore.console.rendering import ending, render, when
from fedcore.console.results import open_below
from fedcore.console.traffic import SiteTraffic
from fedcore.console.wording import LEVELS, PlainTerms
from fedcore.reporting.html_page import size
from fedcore.sites.gate.audit import read_audit
from fedcore.sites.job_folder import RECEIPT
from fedcore.sites.steward import Steward

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.sites.offers import Offer
    from fedcore.sites.records import Decisions, JobRecord

ACTIONS = {"approved": "Approved", "reviewed": "Code approved", "declined": "Declined", "withdrew": "Withdrawn", "told": "Message sent"}
_MAX_ENTRIES = 4


@dataclass(frozen=True, slots=True)
class Receipt:
    """The content of a receipt. ``rows`` has the paragraphs for each label."""

    site: str
    title: str
    rows: dict[str, list[str]]


def agreed_offer(job: JobRecord, decisions: Decisions) -> Offer:
    """Return the offer that the site agreed to, which the hub may have changed since. If there is none, return the latest."""
    return job.agreed or (job.offer if decisions.approval is None else decisions.approval.offer)


def make_receipt(steward: Steward, job_id: str) -> Receipt:
    """Return the receipt of a job, which need not have ended. Raise ValueError if there is no such job."""
    site, job = steward.site(), steward.job(job_id)
    decisions = steward.decisions(job.id)
    offer, approval = agreed_offer(job, decisions), decisions.approval
    traffic = _read_traffic(Path(site.audit), job.id)
    used = traffic
    if not used.levels and (use := job.use if approval is None else approval.use) is not None:
        used = SiteTraffic({use.name}, {use.level}, [None if use.columns is None else list(use.columns)])
    levels, is_enforced = [level for level in LEVELS if level in used.levels], None not in used.columns
    plain = PlainTerms(offer, levels[-1], is_enforced) if levels else None
    columns = _names(dict.fromkeys(name for names in used.columns for name in names or ()))
    columns = f"Columns: {columns}." if is_enforced else "The code can read all of its columns."
    has_run = job.started_at is not None or bool(traffic.levels)
    notes = [one for one in decisions.history if one.note and one.action != "approved"]
    accepted = dict.fromkeys(one.note for one in decisions.history if one.note and one.action == "approved")
    rows = {
        "Who asked": [f"{_short(offer.contact, 120) or 'No contact was given'}, through {job.hub.url}"],
        "Stated purpose": [_short(offer.purpose, 300)],
        "Stated ethics reference": [_short(offer.ethics_reference, 80)],
        "Decisions": [*_describe_decisions(job, decisions), *accepted],
        "Outcome": [_describe_outcome(job)],
        "Data used" if has_run else "Data asked for": [f"The dataset “{_names(sorted(used.datasets))}”. {columns}"] if plain else [],
        "What left": [
            *(_describe_traffic(traffic, plain) if has_run else ["No answers: the job has not run at this site."]),
            *([f"{count(len(notes), 'message')} to the organizer. The latest: “{_short(notes[-1].note, 100)}”"] if notes else []),
        ],
        "In sums with": _describe_sums(traffic, offer, site.site),
        "Risk": [" ".join([f"Disclosure level: {plain.level} ({plain.headline.lower()}).", *plain.risk])] if plain and has_run else [],
        "Warnings at approval": [] if approval is None else [_short("; ".join(one.problem for one in approval.warnings), 240)],
        "Reference": [f"Job {job.id}, terms {offer.spec_sha256[:12]}" + (f", code {approval.code_sha256[:12]}" if approval else "")],
    }
    return Receipt(site.site, _short(offer.title, 120) or offer.name, {label: texts for label, texts in rows.items() if any(texts)})


def receipt_text(state_dir: Path, job_id: str) -> str:
    """Return a job's receipt for the terminal. Raise ValueError if there is no such job."""
    receipt = make_receipt(Steward(state_dir), job_id)
    lines, width = [f"Receipt of {receipt.site}: {receipt.title}", ""], max(map(len, receipt.rows)) + 2
    for label, texts in receipt.rows.items():
        wrapped = [line for text in texts for line in textwrap.wrap(one_line(text), 120 - width, break_on_hyphens=False)]
        lines += [f"{'' if position else label:{width}}{line}" for position, line in enumerate(wrapped)]
    return "\n".join(lines)


def write_receipt(state_dir: Path, job_id: str) -> Path:
    """Write a job's receipt into its folder as a self-contained page. Raise OSError, or ValueError if there is no such job."""
    steward = Steward(state_dir)
    job_id, part = steward.job(job_id).id, f".{secrets.token_hex(8)}.part"
    page = render("receipt_file.html.j2", receipt=make_receipt(steward, job_id))
    (state_dir / job_id).mkdir(mode=0o700, exist_ok=True)
    with open_below(state_dir, job_id) as folder:  # `write_atomically` would follow a link that a worker has left
        try:
            with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder), "wb") as file:
                file.write(page.encode())
            os.replace(part, RECEIPT, src_dir_fd=folder, dst_dir_fd=folder)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(part, dir_fd=folder)
    return state_dir / job_id / RECEIPT


def _read_traffic(audit: Path, job_id: str) -> SiteTraffic:
    """Return no traffic at all if the log is damaged or is a pipe, rather than a part of it."""
    with suppress(OSError, LookupError, TypeError, AttributeError):
        if audit.is_file():
            return SiteTraffic.of(line for line in read_audit(audit) if line.get("id") == job_id)
    return SiteTraffic()


def _describe_decisions(job: JobRecord, decisions: Decisions) -> list[str]:
    lines = [f"{ACTIONS[one.action]} by {_short(one.by, 60)} on {when(one.at)}." for one in decisions.history if one.action != "told"]
    if job.approved_at is not None and not any(one.action == "approved" and one.at <= job.approved_at for one in decisions.history):
        lines.insert(0, f"Approved automatically by the site's rules on {when(job.approved_at)}.")
    if len(lines) > _MAX_ENTRIES + 1:
        lines[2:-2] = [f"({len(lines) - _MAX_ENTRIES} more are listed in the console.)"]
    return lines or ["Nobody has approved it."]


def _describe_outcome(job: JobRecord) -> str:
    why = f" {ending(_short(job.why, 160)).rstrip('.')}." if job.why else ""
    if job.state != "ended":
        return f"The job has not ended, so this receipt is provisional.{why}"
    return ("Ended." if job.ended_at is None else f"Ended on {when(job.ended_at)}.") + why


def _describe_traffic(traffic: SiteTraffic, plain: PlainTerms | None) -> list[str]:
    if plain is None or not traffic.levels:
        return ["Unknown. The job was started, but the audit log does not show that it connected. The log may have been moved or damaged."]
    answers = " and ".join(count(n, f"{kind} answer") for kind, n in (("masked", traffic.masked), ("unmasked", traffic.unmasked)) if n)
    amount = f"{answers} in {count(len(traffic.rounds), 'round')}, {size(traffic.answer_bytes)} in all"
    lines = [f"{amount}. {plain.work.leaves}" if answers else "No totals or model updates."]
    if traffic.has_initial_weights and not plain.is_enforced:
        lines.append("The untrained model, unmasked.")
    for form, names in ("masked", traffic.masked_metrics), ("unmasked", traffic.unmasked_metrics):
        lines += [f"Quality measures, {form}: {_names(sorted(names))}."] if names else []
    if traffic.has_comparison:
        lines.append("Your comparison of the shared model with one trained here alone, unmasked.")
    samples, held_out = (sum(one[part] for one in traffic.samples.values()) for part in (0, 1))
    counts = ", and ".join([f"{samples:,}"] * bool(samples) + [f"{held_out:,} for testing"] * bool(held_out))
    if traffic.samples:
        lines.append(
            f"The number of records or people{counts and f' ({counts})'}, how long each step took, and whether it failed, unmasked."
        )
    return lines


def _describe_sums(traffic: SiteTraffic, offer: Offer, site: str) -> list[str]:
    names = {slot: one.name for one in (offer.cohort.sites if offer.cohort else ()) for slot in one.indexes}
    groups: dict[tuple[str, ...], set[int]] = {}
    for slots, rounds in traffic.sums.items():
        groups.setdefault(tuple(sorted({names.get(slot, "the organizer") for slot in slots} - {site})), set()).update(rounds)
    lines = [
        f"{_names(partners) or 'Nobody'} ({count(len(rounds), 'round') if rounds else 'quality measures only'})."
        for partners, rounds in sorted(groups.items(), key=lambda group: len(group[0]))
    ]
    if len(lines) > 3:
        lines[2:] = [f"{len(lines) - 2} other groups, none of them smaller; see the audit log."]
    if len(groups) > 1:
        lines.append("The partners varied. Subtracting such sums can reveal one site's part.")
    elif groups:
        lines.append("Masked values can be read only as part of such a sum, unless the partners help the organizer.")
    if traffic.unmasked or traffic.unmasked_metrics:
        lines.append(f"{'' if groups else 'Nobody. '}The organizer could read this site's own unmasked answers.")
    return lines


def _short(text: str, limit: int) -> str:
    text = one_line(text)
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def _names(names: Iterable[str]) -> str:
    """List as many names as fit on two lines, and count the rest."""
    short = [_short(name, 63) for name in names]
    return next(text for limit in range(40, 0, -1) if len(text := first_names(short, limit)) <= 180)
