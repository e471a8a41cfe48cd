"""A job's receipt: who approved it, and what left the site.

Long texts and lists are shortened, so that it prints on one page.
"""

from __future__ import annotations

import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.text import count, first_names, one_line
from fedcore.federation.console.job_description import LEVELS, PlainTerms, describe_end
from fedcore.federation.console.rendering import render, sentence, when
from fedcore.federation.console.traffic import SiteTraffic
from fedcore.federation.site.gate.audit import audit_time, read_chain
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
    site = steward.site()
    job = steward.job(job_id)
    decisions = steward.decisions(job.id)
    offers = used_offers(job, decisions)
    terms = dict.fromkeys(offer.spec_sha256 for offer in offers)
    approval = decisions.approval
    if approval is not None and approval.offer.spec_sha256 not in terms:  # nothing has run under it
        approval = None
    traffic, log_state = _read_traffic(GuardedPath.locate(Path(site.audit), steward.state_dir), job)
    has_run = job.started_at is not None or bool(traffic.levels)

    # The log says which data was used. If it does not, name what was approved or asked for.
    use = job.use if job.offer.spec_sha256 in terms else None
    if approval is not None:
        use = approval.use
    used = traffic
    if not traffic.levels and use is not None:
        used = SiteTraffic({use.name}, {use.level}, [use.columns])
    levels = [level for level in LEVELS if level in used.levels]
    is_enforced = None not in used.columns
    plain = [PlainTerms(offer, levels[-1], is_enforced) for offer in offers if levels]

    left = ["No answers: the job has not run at this site."]
    if has_run:
        left = _describe_traffic(traffic, plain)
    reference = f"Job {job.id}, terms {_names(checksum[:12] for checksum in terms)}"
    warnings = ""
    if approval is not None:
        reference += f", code {approval.offer.code_sha256[:12]}"
        warnings = "; ".join(warning.problem for warning in approval.warnings)
    contacts = "; ".join(_distinct((offer.study.contact for offer in offers), 120))
    sites = {name for offer in offers for name in (*offer.partners, *offer.validation_sites)}
    changes = (
        f"The job ran here under {len(terms)} versions of the request. This receipt covers them "
        "all, oldest first."
    )
    rows = {
        "Changes": [changes] if len(terms) > 1 else [],
        "Who asked": [f"{contacts or 'No contact was given'}, through {job.hub.url}"],
        "Stated purpose": _distinct((offer.study.purpose for offer in offers), 300),
        "Stated ethics reference": _distinct((offer.study.ethics_reference for offer in offers), 80),
        "Other sites asked": [", ".join(map(one_line, sorted(sites - {site.site})))],
        "Decisions": _describe_decisions(job, decisions),
        "Outcome": [_describe_outcome(job)],
        "Data used" if has_run else "Data asked for": [_describe_data(used)] if plain else [],
        "What left": [*left, *_describe_messages(decisions, traffic)],
        "Masked together with": _describe_sums(traffic, offers, site.site),
        "Risk": _describe_risk(plain) if plain and has_run else [],
        "Warnings at approval": [_short(warnings, 240)],
        "Reference": [reference],
        "Audit log": [log_state],
    }
    title = _short(offers[0].study.title, 120) or offers[0].name
    return Receipt(site.site, title, {label: texts for label, texts in rows.items() if any(texts)})


def receipt_text(state_dir: Path, job_id: str) -> str:
    """Return a job's receipt for the terminal. Raise ValueError if there is no such job."""
    receipt = make_receipt(Steward(state_dir), job_id)
    lines = [f"Receipt for {receipt.site}: {receipt.title}", ""]
    width = max(map(len, receipt.rows)) + 2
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


def _read_traffic(audit: GuardedPath, job: JobRecord) -> tuple[SiteTraffic, str]:
    """Return a job's traffic and the log's state. A damaged log gives none, rather than a part."""
    try:
        lines, head = read_chain(audit, job.id)
        # The chain cannot show that its tail was cut off. A resumed job has several ends.
        if job.state == "ended":
            ended_at = audit_time(job.ended_at or 0)
            if not any(line["event"] == "ended" and line["at"] >= ended_at for line in lines):
                return SiteTraffic(), "Incomplete: it lacks the end of this job."
        return SiteTraffic.of(lines), f"Unbroken to line {head.line}: {head.sha256}"
    except ValueError as error:
        return SiteTraffic(), f"Incomplete or changed: {error}."
    except (OSError, LookupError, TypeError, AttributeError):
        return SiteTraffic(), "It cannot be read."


def _describe_data(used: SiteTraffic) -> str:
    dataset = f"The dataset “{_names(sorted(used.datasets))}”."
    if None in used.columns:
        return f"{dataset} The code can read all of its columns."
    columns = dict.fromkeys(name for names in used.columns for name in names or ())
    return f"{dataset} Columns: {_names(columns)}."


def _describe_messages(decisions: Decisions, traffic: SiteTraffic) -> Iterable[str]:
    notes = [entry.note for entry in decisions.history if entry.note and entry.action != "approved"]
    if notes:
        latest = _short(notes[-1], 100)
        yield f"At most {count(len(notes), 'message')} to the organizer. The latest: “{latest}”"
    if traffic.has_named_withheld:
        yield "A notice to the organizer that names what your site does not share."


def _describe_decisions(job: JobRecord, decisions: Decisions) -> list[str]:
    lines = [
        f"{ACTIONS[entry.action]} by {_short(entry.by, 60)} on {when(entry.at)}."
        for entry in decisions.history
        if entry.action != "told"
    ]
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
    ending = _short(describe_end(job.end).detail, 160)
    if job.ended_at is not None:
        ending += f" It ended on {when(job.ended_at)}."
    return ending.strip()


def _describe_risk(plain: Sequence[PlainTerms]) -> list[str]:
    mixed = (
        ["Only part of this job used masking."]
        if len({terms.is_masked for terms in plain}) > 1
        else []
    )
    risks = dict.fromkeys(text for terms in plain for text in terms.risk)
    return [f"{plain[0].headline} (disclosure level: {plain[0].level}).", *mixed, *risks]


def _describe_traffic(traffic: SiteTraffic, plain: Sequence[PlainTerms]) -> list[str]:
    if not traffic.levels or not plain:
        return [
            "Unknown. The job was started, but the audit log is incomplete or does not show that "
            "it connected. The log may have been moved or damaged."
        ]
    answers = " and ".join(
        count(n, f"{kind} answer")
        for kind, n in (("masked", traffic.masked), ("unmasked", traffic.unmasked))
        if n
    )
    leaves = " ".join(
        dict.fromkeys(terms.work.leaves for terms in plain if not terms.offer.evaluate_only)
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
    samples = sum(training for training, _ in traffic.samples.values())
    held_out = sum(validation for _, validation in traffic.samples.values())
    parts = [f"{samples:,}"] if samples else []
    if held_out:
        parts.append(f"{held_out:,} for testing")
    counts = ", and ".join(parts)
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
        {slot: partner.name for partner in offer.cohort.sites for slot in partner.indexes}
        for offer in offers
        if offer.cohort
    ]
    names = {
        slot: " or ".join(dict.fromkeys(roster.get(slot, "the organizer") for roster in rosters))
        for roster in rosters
        for slot in roster
    }
    groups: dict[tuple[str, ...], set[int]] = {}
    for slots, rounds in traffic.sums.items():
        others = {names.get(slot, "the organizer") for slot in slots} - {site}
        groups.setdefault(tuple(sorted(others)), set()).update(rounds)
    lines = [
        f"{_names(partners) or 'Nobody'} "
        f"({count(len(rounds), 'answer') if rounds else 'quality measures only'})."
        for partners, rounds in sorted(groups.items(), key=lambda group: len(group[0]))
    ]
    if len(lines) > 3:
        lines[2:] = [f"{len(lines) - 2} other groups, none of them smaller; see the audit log."]
    if len(groups) > 1 or (groups and any(roster != rosters[0] for roster in rosters)):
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
