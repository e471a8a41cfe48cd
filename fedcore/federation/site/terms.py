"""Describe what a site agrees to if it approves a job."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count

if TYPE_CHECKING:
    from fedcore.federation.offers import CohortTerms, Offer
    from fedcore.federation.site.policy import Grant, Reveal, SitePolicy
    from fedcore.protocol.messages import PrivacyPlan

_PROTECTED = "records are protected against any organizer, within this budget"
_UNPROTECTED = (
    "raw files stay here, and the site limits and records what it is asked. An organizer who sets "
    "out to learn about individuals may still succeed, so approve only if you trust the organizer "
    "not to try"
)


def describe_terms(
    offer: Offer, policy: SitePolicy | None, grant: Grant | None, *, decided: bool = False
) -> list[tuple[str, str]]:
    """Return the lines of an approval as (label, text).

    The text comes partly from the hub. A refused job has no ``grant``.

    With ``decided``, the policy already includes what the steward has chosen to share.
    """
    evaluates, evaluations = (
        offer.evaluate_only,
        f"up to {offer.rounds + 1} evaluations" if offer.rounds else "one model",
    )
    lines = {
        "sites": None if offer.cohort else ", ".join(offer.sites),
        "parameters": ", ".join(
            f"{name}={'; '.join(value.splitlines())}" for name, value in offer.parameters.items()
        )
        or "none",
        **({"dataset": offer.dataset} if grant is None else _describe_data(grant)),
        "work": (
            "evaluation only"
            if evaluates
            else f"{count(offer.rounds, 'round')}, up to {count(offer.epochs, 'epoch')} in each"
        )
        + f"; {evaluations}",
        "slots": ", ".join(map(str, offer.indexes)) or "none",
        "workers": None
        if evaluates
        else str(offer.replicas if offer.cohort is None else offer.cohort.workers),
        "unequal work": _describe_unequal_work(offer),
        "start file": None
        if offer.initial_weights is None
        else f"{offer.initial_weights or 'yes'}, according to the hub",
        "combined by": None if evaluates else offer.algorithm,
        "methods": ", ".join(offer.methods),
        "settings": ", ".join(f"{name}={value}" for name, value in offer.settings.items()),
        "visibility": "this site's metrics"
        if evaluates
        else "only the sum"
        if offer.masked
        else "each update",
        "also sent": policy and _describe_reveal(policy.reveal, offer, grant, decided=decided),
        "privacy": _describe_privacy(offer.privacy),
        "protection": _PROTECTED
        if grant is not None and grant.disclosure.level == "noisy"
        else _UNPROTECTED,
        "warning": None if evaluates else grant and grant.disclosure.warning,
        "sampling": f"{count(offer.per_round, 'worker')} in each round"
        if offer.per_round and offer.cohort is None
        else None,
    }
    rule = None if policy is None else policy.rule(offer.name)
    partners = (
        []
        if offer.cohort is None
        else _describe_cohort(offer.cohort, set(offer.indexes), rule.members if rule else None)
    )
    return [(label, text) for label, text in lines.items() if text] + partners


def _describe_data(grant: Grant) -> dict[str, str | None]:
    dataset, disclosure = grant.dataset, grant.disclosure
    people = (
        f"{dataset.person} identifies a person"
        if dataset.person
        else "each row counts as one person"
    )
    unchecked = (
        f"the code can read all columns; check that it uses only {', '.join(dataset.columns)}"
        if dataset.columns
        else "the code can read all columns"
    )
    return {
        "dataset": f"{grant.name}{f' ({dataset.path})' if dataset.path else ''}; {people}",
        "columns": unchecked if disclosure.columns is None else ", ".join(disclosure.columns),
        "disclosure": str(disclosure),
    }


def _describe_unequal_work(offer: Offer) -> str | None:
    if offer.cohort is None or offer.cohort.min_epochs >= offer.epochs / 2:
        return None
    return (
        f"partners may be told to train only {count(offer.cohort.min_epochs, 'epoch')}, and their "
        "updates then hardly hide this site's"
    )


def _describe_reveal(reveal: Reveal, offer: Offer, grant: Grant | None, *, decided: bool) -> str:
    is_masked = offer.masked and not offer.evaluate_only
    form = "only as sums" if is_masked else "as this site's own values"
    if not is_masked and grant is not None and grant.disclosure.level == "detailed":
        form += (
            " (an AUC or a calibration as an unmasked histogram of scores, which can show one "
            "person's outcome)"
        )
    is_choice = not decided and "metrics" not in reveal.model_fields_set
    names = (
        ()
        if grant is not None and not grant.disclosure.has_metrics
        else offer.metrics
        if is_choice
        else reveal.metrics
    )
    metrics = (
        f"the metrics {', '.join(names)}, {form}{', unless you withhold them' if is_choice else ''}"
        if names
        else "no metrics"
    )
    if offer.main_metric not in {None, *names}:
        metrics += f" (the job needs {offer.main_metric}, which will not leave this site)"
    comparison = (
        "; this site's own comparison with training alone"
        if reveal.comparison and offer.has_baselines
        else ""
    )
    return f"this site's sample counts, timing and failures; {metrics}{comparison}"


def _describe_privacy(plan: PrivacyPlan | None) -> str:
    if plan is None:
        return "no noise is added"
    metrics = (
        f", including noisy {', '.join(one.name for one in plan.metrics)}" if plan.metrics else ""
    )
    return f"epsilon {plan.epsilon:g} at delta {plan.delta:g} for each {plan.unit}{metrics}"


def _describe_cohort(
    cohort: CohortTerms, own: set[int], members: str | None
) -> list[tuple[str, str]]:
    """Return the partners, and the smallest sum that the site would agree to."""
    partners = [
        f"{one.name} {one.public_key or '(no key yet, so it cannot take part)'}"
        for one in cohort.sites
        if set(one.indexes) != own
    ]
    partners += ["the organizer's own workers"] * (cohort.organizations - len(cohort.sites))
    sampling = (
        f"{cohort.per_round} of {cohort.workers} workers in each round. Sums of different samples "
        "can reveal this site's update"
    )
    return [
        *(("" if position else "partners", text) for position, text in enumerate(partners)),
        ("smallest sum", cohort.members(members).describe(cohort.smallest, cohort.organizations)),
        *(
            [("sampling", sampling)]
            if (cohort.per_round or cohort.workers) < cohort.workers
            else []
        ),
        (
            "fingerprint",
            f"{cohort.fingerprint} (every partner must see the same; compare by phone)",
        ),
    ]
