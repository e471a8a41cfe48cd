"""A job's receipt: who approved it, and what left the site.

Long texts and lists are shortened, so that it prints on one page.
"""

from __future__ import annotations

import textwrap
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.text import count, first_names, one_line
from fedcore.federation.console.job_description import LEVELS, PlainTerms, describe_end
from fedcore.federation.console.rendering import render, sentence, when
from fedcore.federation.console.traffic import SiteTraffic
from fedcore.federation.site.gate.audit import read_audit
from fedcore.federation.site.job_folder import RECEIPT
from fedcore.federation.site.steward import Steward
from fedcore.reporting.html_page import size

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from fedcore.federation.offers import Offer
    from fedcore.federation.site.records import Decisions, JobRecord

ACTIONS = {
    "approved": "Approved",
    "reviewed": "Code approved",
    "declined": "Declined",
    "withdrew": "Withdrawn",
    "told": "Message sent",
}
_MAX_ENTRIES = 4


@dataclass(frozen=True, slots=True)
class Receipt:
    """The content of a receipt. ``rows`` has the paragraphs for each label."""

    site: str
    title: str
    rows: dict[str, list[str]]


def used_offers(job: JobRecord, decisions: Decisions) -> tuple[Offer, ...]:
    """Return the offers under which the job has run here, oldest first.

    If it never has, return the approved one, or else the latest.
    """
    return job.runs or (job.offer if decisions.approval is None else decisions.approval.offer,)


def make_receipt(steward: Steward, job_id: str) -> Receipt:
    """Return the receipt of a job, which need not have ended.

    Raise ValueError if there is no such job.
    """
    site, job = steward.site(), steward.job(job_id)
    decisions = steward.decisions(job.id)
    offers, approval = used_offers(job, decisions), decisions.approval
    terms = dict.fromkeys(one.spec_sha256 for one in offers)
    if approval is not None and approval.offer.spec_sha256 not in terms:  # nothing has run under it
        approval = None
    traffic = _read_traffic(GuardedPath.locate(Path(site.audit), steward.state_dir), job.id)
    used = traffic
    use = approval.use if approval else job.use if job.offer.spec_sha256 in terms else None
    if not used.levels and use is not None:
        used = SiteTraffic(
            {use.name}, {use.level}, [None if use.columns is None else list(use.columns)]
        )
    levels, is_enforced = (
        [level for level in LEVELS if level in used.levels],
        None not in used.columns,
    )
    plain = [PlainTerms(one, levels[-1], is_enforced) for one in offers if levels]
    columns = _names(dict.fromkeys(name for names in used.columns for name in names or ()))
    columns = f"Columns: {columns}." if is_enforced else "The code can read all of its columns."
    has_run = job.started_at is not None or bool(traffic.levels)
    notes = [one for one in decisions.history if one.note and one.action != "approved"]
    accepted = dict.fromkeys(
        one.note for one in decisions.history if one.note and one.action == "approved"
    )
    contacts = "; ".join(_distinct((one.contact for one in offers), 120))
    partners = sorted(
        {name for one in offers for name in (*one.partners, *one.validation_sites)} - {site.site}
    )
    changes = (
        f"The job ran here under {len(terms)} versions of the request. This receipt covers them "
        "all, oldest first."
    )
    rows = {
        "Changes": [changes] if len(terms) > 1 else [],
        "Who asked": [f"{contacts or 'No contact was given'}, through {job.hub.url}"],
        "Stated purpose": _distinct((one.purpose for one in offers), 300),
        "Stated ethics reference": _distinct((one.ethics_reference for one in offers), 80),
        "Other sites asked": [", ".join(map(one_line, partners))],
        "Decisions": [*_describe_decisions(job, decisions), *accepted],
        "Outcome": [_describe_outcome(job)],
        "Data used" if has_run else "Data asked for": [
            f"The dataset “{_names(sorted(used.datasets))}”. {columns}"
        ]
        if plain
        else [],
        "What left": [
            *(
                _describe_traffic(traffic, plain)
                if has_run
                else ["No answers: the job has not run at this site."]
            ),
            *(
                [
                    f"At most {count(len(notes), 'message')} to the organizer. The latest: "
                    f"“{_short(notes[-1].note, 100)}”"
                ]
                if notes
                else []
            ),
            *(
                ["A notice to the organizer that names what your site does not share."]
                if traffic.has_named_withheld
                else []
            ),
        ],
        "Masked together with": _describe_sums(traffic, offers, site.site),
        "Risk": _describe_risk(plain) if plain and has_run else [],
        "Warnings at approval": []
        if approval is None
        else [_short("; ".join(one.problem for one in approval.warnings), 240)],
        "Reference": [
            f"Job {job.id}, terms {_names(one[:12] for one in terms)}"
            + (f", code {approval.code_sha256[:12]}" if approval else "")
        ],
    }
    title = _short(offers[0].title, 120) or offers[0].name
    return Receipt(site.site, title, {label: texts for label, texts in rows.items() if any(texts)})


def receipt_text(state_dir: Path, job_id: str) -> str:
    """Return a job's receipt for the terminal. Raise ValueError if there is no such job."""
    receipt = make_receipt(Steward(state_dir), job_id)
    lines, width = (
        [f"Receipt for {receipt.site}: {receipt.title}", ""],
        max(map(len, receipt.rows)) + 2,
    )
    for label, texts in receipt.rows.items():
        wrapped = [
            line
            for text in texts
            for line in textwrap.wrap(one_line(text), 120 - width, break_on_hyphens=False)
        ]
        lines += [
            f"{'' if position else label:{width}}{line}" for position, line in enumerate(wrapped)
        ]
    return "\n".join(lines)


def write_receipt(state_dir: Path, job_id: str) -> Path:
    """Write a job's receipt into its folder as a self-contained page.

    Raise OSError, or ValueError if there is no such job.
    """
    steward = Steward(state_dir)
    job_id = steward.job(job_id).id
    page = render("receipt_file.html.j2", receipt=make_receipt(steward, job_id))
    folder = GuardedPath(state_dir) / job_id
    folder.mkdir()
    (folder / RECEIPT).write(page.encode())
    return state_dir / job_id / RECEIPT


def _read_traffic(audit: GuardedPath, job_id: str) -> SiteTraffic:
    """Return no traffic at all if the log is damaged or is a pipe, rather than a part of it."""
    with suppress(OSError, LookupError, TypeError, AttributeError):
        return SiteTraffic.of(line for line in read_audit(audit) if line.get("id") == job_id)
    return SiteTraffic()


def _describe_decisions(job: JobRecord, decisions: Decisions) -> list[str]:
    lines = [
        f"{ACTIONS[one.action]} by {_short(one.by, 60)} on {when(one.at)}."
        for one in decisions.history
        if one.action != "told"
    ]
    if job.approved_at is not None and not any(
        one.action == "approved" and one.at <= job.approved_at for one in decisions.history
    ):
        lines.insert(0, f"Approved automatically by the site's rules on {when(job.approved_at)}.")
    if len(lines) > _MAX_ENTRIES + 1:
        lines[2:-2] = [f"({len(lines) - _MAX_ENTRIES} more are listed in the console.)"]
    return lines or ["Nobody has approved it."]


def _describe_outcome(job: JobRecord) -> str:
    why = _short(job.why, 160)
    if job.state != "ended":
        # Instead of the steward's note.
        why = "your site has declined it" if job.state == "declined" else why
        return "The job has not ended, so this receipt is provisional." + (
            why and f" {sentence(why).rstrip('.')}."
        )
    return (
        f"{describe_end(job.end_reason, why).detail} "
        f"{'' if job.ended_at is None else f'It ended on {when(job.ended_at)}.'}"
    ).strip()


def _describe_risk(plain: Sequence[PlainTerms]) -> list[str]:
    mixed = (
        ["Only part of this job used masking."] if len({one.is_masked for one in plain}) > 1 else []
    )
    risks = dict.fromkeys(text for one in plain for text in one.risk)
    return [f"{plain[0].headline} (disclosure level: {plain[0].level}).", *mixed, *risks]


def _describe_traffic(traffic: SiteTraffic, plain: Sequence[PlainTerms]) -> list[str]:
    if not traffic.levels or not plain:
        return [
            "Unknown. The job was started, but the audit log does not show that it connected. The "
            "log may have been moved or damaged."
        ]
    answers = " and ".join(
        count(n, f"{kind} answer")
        for kind, n in (("masked", traffic.masked), ("unmasked", traffic.unmasked))
        if n
    )
    leaves = " ".join(
        dict.fromkeys(one.work.leaves for one in plain if not one.offer.evaluate_only)
    )
    lines = [
        f"{answers}, {size(traffic.answer_bytes)} in all. {leaves}"
        if answers
        else "No totals or model updates."
    ]
    if traffic.has_initial_weights and not plain[0].is_enforced:
        lines.append("The untrained model, unmasked.")
    if traffic.masked_metrics:
        lines.append(f"Quality measures, masked: {_names(sorted(traffic.masked_metrics))}.")
    if traffic.unmasked_metrics:
        lines.append(
            f"{count(traffic.metric_reports, 'set')} of quality measures, unmasked: "
            f"{_names(sorted(traffic.unmasked_metrics))}."
        )
    if traffic.unmasked_histograms:
        lines.append(
            "Histograms of the model's scores by outcome, unmasked, for "
            f"{_names(sorted(traffic.unmasked_histograms))}."
        )
    if traffic.has_comparison:
        lines.append("Your comparison of the shared model with one trained here alone, unmasked.")
    samples, held_out = (sum(one[part] for one in traffic.samples.values()) for part in (0, 1))
    counts = ", and ".join(
        [f"{samples:,}"] * bool(samples) + [f"{held_out:,} for testing"] * bool(held_out)
    )
    if traffic.samples:
        lines.append(
            f"The number of records or people{counts and f' ({counts})'}, how long each step "
            "took, and whether it failed, unmasked."
        )
    return lines


def _describe_sums(traffic: SiteTraffic, offers: Sequence[Offer], site: str) -> list[str]:
    """Name the partners in each sum.

    The audit log has only slots, so a slot that has changed hands gets all of its names.
    """
    rosters = [
        {slot: one.name for one in offer.cohort.sites for slot in one.indexes}
        for offer in offers
        if offer.cohort
    ]
    names = {
        slot: " or ".join(dict.fromkeys(one.get(slot, "the organizer") for one in rosters))
        for roster in rosters
        for slot in roster
    }
    groups: dict[tuple[str, ...], set[int]] = {}
    for slots, rounds in traffic.sums.items():
        groups.setdefault(
            tuple(sorted({names.get(slot, "the organizer") for slot in slots} - {site})), set()
        ).update(rounds)
    lines = [
        f"{_names(partners) or 'Nobody'} "
        f"({count(len(rounds), 'answer') if rounds else 'quality measures only'})."
        for partners, rounds in sorted(groups.items(), key=lambda group: len(group[0]))
    ]
    if len(lines) > 3:
        lines[2:] = [f"{len(lines) - 2} other groups, none of them smaller; see the audit log."]
    if len(groups) > 1 or (groups and any(one != rosters[0] for one in rosters)):
        lines.append("The partners varied. Comparing the totals can reveal one site's part.")
    elif groups:
        lines.append(
            "Masked answers are scrambled so that they can be read only after being added to the "
            "partners' answers."
        )
    if traffic.unmasked or traffic.unmasked_metrics:
        lines.append(
            f"{'' if groups else 'Nobody. '}The organizer could read this site's own unmasked "
            "answers."
        )
    return lines


def _distinct(texts: Iterable[str], limit: int) -> list[str]:
    return [_short(text, limit) for text in dict.fromkeys(texts) if text.strip()]


def _short(text: str, limit: int) -> str:
    text = one_line(text)
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def _names(names: Iterable[str]) -> str:
    """List as many names as fit on two lines, and count the rest."""
    short = [_short(name, 63) for name in names]
    return next(text for limit in range(40, 0, -1) if len(text := first_names(short, limit)) <= 180)
