"""Describe what a site agrees to if it approves a job."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.protocol.messages import PrivacyPlan
    from fedcore_studies.disclosure_level import Disclosure
    from fedcore_studies.federation.offers import Offer
    from fedcore_studies.federation.site.verdicts import DataUse
    from fedcore_studies.sandbox.settings import SandboxSettings

_PROTECTED = "records are protected against any organizer, within this budget"
_UNPROTECTED = (
    "raw files stay here, and the site limits and records what it is asked. An organizer who sets "
    "out to learn about individuals may still succeed, so approve only if you trust the organizer "
    "not to try. Whoever receives a model, partners too, may learn about records from it"
)


def describe_sandbox(settings: SandboxSettings) -> str:
    """Return what code from a hub can do under these settings."""
    if not settings.enabled:
        return (
            "There is no sandbox: approved code can do whatever the site's account can, such as "
            "read other datasets and the site's key, bypass all limits, and send data anywhere."
        )
    text = (
        "The code runs only in a sandbox, without the network, other datasets or the site's key. "
        "It still needs a review: it can write the approved rows into its update, initial weights, "
        "fingerprint or metrics, and masks do not hide what is put there on purpose. It can also "
        "skip the clipping and noise of differential privacy, which run in its process."
    )
    extra_paths = ", ".join(map(str, [*settings.read, *settings.devices]))
    return f"{text} The policy also gives it {extra_paths}." if extra_paths else text


def describe_terms(
    offer: Offer, use: DataUse, disclosure: Disclosure, metrics: Sequence[str], *, comparison: bool
) -> tuple[tuple[str, str], ...]:
    """Return the details of a job as (label, text). The text comes partly from the hub.

    ``metrics`` and ``comparison`` are what the site would share besides its answers.
    """
    parameters = [f"{name}={value}" for name, value in offer.chosen_parameters.items()]
    lines = {
        "parameters": "; ".join(", ".join(parameters).splitlines()) or "none",
        **_describe_data(use, disclosure),
        "pretrained": ", ".join(offer.study.pretrained_models),
        "sums": _describe_sums(offer),
        "slots": ", ".join(map(str, offer.indexes)) or "none",
        **_describe_work(offer, disclosure),
        "settings": ", ".join(f"{name}={value}" for name, value in offer.settings.items()),
        "also sent": _describe_reveal(offer, use, metrics, comparison=comparison),
        "privacy": _describe_privacy(offer.privacy),
        "protection": _PROTECTED if use.level == "noisy" else _UNPROTECTED,
    }
    if disclosure.is_built_in:
        del lines["settings"]  # they are about training
    if use.level == "noisy" and not disclosure.is_built_in:
        lines["protection"] = f"{_PROTECTED}, if the code leaves the clipping and the noise alone"
    if offer.initial_weights is not None:
        lines["start file"] = f"{offer.initial_weights or 'yes'}, according to the hub"
    labeled = [*lines.items(), *_describe_partners(offer, use)]
    return tuple((label, text) for label, text in labeled if text)


def _describe_sums(offer: Offer) -> str:
    if not offer.study.sums or offer.evaluate_only:
        return ""
    return (
        f"up to {offer.study.sums} values that the code adds up before it trains; the organizer "
        "and all partners see the totals, which are not checked, and hide no entry that only one "
        "or two sites fill"
    )


def _describe_data(use: DataUse, disclosure: Disclosure) -> dict[str, str]:
    dataset = use.dataset
    place = f" ({dataset.path})" if dataset.path else ""
    people = "each row counts as one person"
    if dataset.person:
        people = f"{dataset.person} identifies a person"
    columns = "the code can read all columns"
    if use.columns is not None:
        columns = ", ".join(use.columns)
    elif dataset.columns:
        columns += f" that the site offers: {', '.join(dataset.columns)}"
    return {
        "dataset": f"{use.name}{place}; {people}",
        "columns": columns,
        "disclosure": str(disclosure),
    }


def _describe_work(offer: Offer, disclosure: Disclosure) -> dict[str, str | None]:
    evaluations = f"up to {offer.rounds + 1} evaluations" if offer.rounds else "one model"
    if offer.evaluate_only:
        return {"work": f"evaluation only; {evaluations}", "visibility": "this site's metrics"}
    work = count(offer.epochs, "epoch") if offer.steps is None else count(offer.steps, "step")
    training = f"{count(offer.rounds, 'round')}, up to {work} in each"
    if disclosure.is_built_in:
        training = f"up to {count(offer.rounds, 'answer')}"
    return {
        "leaves": disclosure.leaves,
        "work": f"{training}; {evaluations}" if disclosure.has_metrics else training,
        "workers": str(offer.replicas if offer.cohort is None else offer.cohort.workers),
        "unequal work": _describe_unequal_work(offer),
        "combined by": offer.algorithm,
        "methods": ", ".join(offer.methods),
        "visibility": "only the sum"
        if offer.masked and not disclosure.validates
        else "each update",
        "warning": disclosure.warning,
    }


def _describe_unequal_work(offer: Offer) -> str | None:
    if offer.cohort is None or offer.cohort.min_epochs >= offer.epochs / 2:
        return None
    return (
        f"partners may be told to train only {count(offer.cohort.min_epochs, 'epoch')}, and their "
        "updates then hardly hide this site's"
    )


def _describe_reveal(
    offer: Offer, use: DataUse, metrics: Sequence[str], *, comparison: bool
) -> str:
    text = "this site's sample counts, timing and failures; "
    if not metrics:
        text += "no metrics"
    elif offer.masked and not offer.evaluate_only:
        text += f"the metrics {', '.join(metrics)}, only as sums"
    else:
        text += f"the metrics {', '.join(metrics)}, as this site's own values"
        if use.level == "detailed":
            text += (
                " (an AUC or a calibration as an unmasked histogram of scores, which can show one "
                "person's outcome)"
            )
    if offer.main_metric not in {None, *metrics}:
        text += f" (the job needs {offer.main_metric}, which will not leave this site)"
    if comparison and offer.has_baselines:
        text += "; this site's own comparison with training alone"
    return text


def _describe_privacy(plan: PrivacyPlan | None) -> str:
    if plan is None:
        return "no noise is added"
    text = f"epsilon {plan.epsilon:g} at delta {plan.delta:g} for each {plan.unit}"
    if plan.metrics:
        text += f", including noisy {', '.join(metric.name for metric in plan.metrics)}"
    return text


def _describe_partners(offer: Offer, use: DataUse) -> Iterator[tuple[str, str]]:
    """Yield the partners, and the smallest sum that the site would agree to."""
    cohort = offer.cohort
    if cohort is None:
        yield "sites", ", ".join(offer.sites)
        if offer.per_round:
            yield "sampling", f"{count(offer.per_round, 'worker')} in each round"
        return

    partners = [
        f"{partner.name} {partner.public_key or '(no key yet, so it cannot take part)'}"
        for partner in cohort.sites
        if set(partner.indexes) != set(offer.indexes)
    ]
    if cohort.organizations > len(cohort.sites):
        partners.append("the organizer's own workers")
    for position, partner in enumerate(partners):
        yield "" if position else "partners", partner
    yield "smallest sum", use.smallest_sum
    if cohort.per_round and cohort.per_round < cohort.workers:
        sample = f"{cohort.per_round} of {cohort.workers} workers in each round"
        yield "sampling", f"{sample}. Sums of different samples can reveal this site's update"
    yield "fingerprint", f"{offer.fingerprint} (every partner must see the same; compare by phone)"
