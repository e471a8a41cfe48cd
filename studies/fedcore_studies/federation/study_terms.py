"""Compare a job with the terms of its study.

A site does so before each job, and the organizer before submitting one. Nothing here depends on a
site's data, so the organizer may be told the result.

docs/explanation/disclosure.md gives each field of a job its class, and the reason for it.
"""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic.alias_generators import to_snake

from fedcore.protocol.disclosure import exceeds
from fedcore.protocol.work_terms import JOB_FIELDS, StudyClass, WorkTerms, list_used_fields
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.tasks.project_lookup import is_script

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.spec.sections.study import StudySpec, StudyTerms
    from fedcore_studies.disclosure_level import Disclosure
    from fedcore_studies.federation.offers import CohortTerms, Offer

ANALYSIS_NAMES = {analysis.task: name for name, analysis in BUILT_IN_ANALYSES.items()}
"""By entrypoint. No other name for the same function counts as built in."""
_COMPRESSION_SETTINGS = ("steps", "compression", "encoding.compressed_terms")
"""Those of a welcome that compress downloads, plain uploads and masked uploads."""


class TermDifference(NamedTuple):
    """A term, with what is asked for and what has been agreed. Both are JSON values."""

    term: str
    asked: Any
    agreed: Any

    def __str__(self) -> str:
        return f"{self.term}: {show_term(self.asked)} instead of {show_term(self.agreed)}"


def show_term(value: Any) -> str:
    """Return the JSON value of a term as text."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        value = [f"{name} ({show_term(entry)})" for name, entry in value.items()]
    if isinstance(value, list | tuple):
        value = ", ".join(map(show_term, value))
    return "none" if value in {None, ""} else str(value)


def list_terms(study: StudySpec) -> dict[str, Any]:
    """Return the description and the terms of a study as one mapping of JSON values."""
    fields = study.model_dump(mode="json", by_alias=True)
    terms = fields.pop("terms") or {}
    return fields | terms | _list_codebook(study)


def _list_codebook(study: StudySpec) -> dict[str, Any]:
    """Return each variable as a term, so that an amendment shows only those that it changes."""
    if study.codebook is None:
        return {"codebook": False}
    terms = study.codebook.model_dump(mode="json", by_alias=True, exclude={"variables", "derived"})
    for name, entry in study.codebook.entries.items():
        terms[f"variable {name}"] = entry.model_dump(mode="json", exclude_defaults=True) or "number"
    return terms | {"codebook": True}


def find_amendments(asked: Mapping[str, Any], agreed: Mapping[str, Any]) -> list[TermDifference]:
    """Return the entries in which two mappings of terms differ."""
    return [
        TermDifference(term, asked.get(term), agreed.get(term))
        for term in {**asked, **agreed}
        if asked.get(term) != agreed.get(term)
    ]


def find_excess(
    study: StudySpec, offer: Offer, disclosure: Disclosure, site: str
) -> Iterator[TermDifference]:
    """Yield how the job that is offered to a site goes beyond a study's terms.

    The date, the number of jobs and the total epsilon depend on the site's history, and are left to
    `fedcore_studies.federation.site.agent.consent`.
    """
    terms = study.terms
    if terms is None:
        return

    # After an amendment, a job may still carry the earlier terms. Its frozen data and its sums
    # follow those, so they have to fit the present ones too.
    carried = offer.study.terms or terms
    yield from _compare_codebooks(offer.study, study)
    if terms.members == "all" and carried.members != "all":
        yield TermDifference("members", carried.members, terms.members)

    # A validation may also run at the sites that have only that role.
    sites = terms.sites + terms.validation_sites if disclosure.validates else terms.sites
    yield from _check_names(study, terms, offer, sites)
    yield from _check_numbers(terms, offer, sites)
    if offer.study.sums > study.sums:
        yield TermDifference("sums", offer.study.sums, study.sums)
    yield from _check_disclosure(terms, offer, disclosure)
    yield from _check_role(terms, offer, disclosure, site)
    yield from _check_arguments(terms, offer)


def _check_names(
    study: StudySpec, terms: StudyTerms, offer: Offer, sites: Sequence[str]
) -> Iterator[TermDifference]:
    """Yield what a job asks for by name, although its study does not list it."""
    # Whoever may fit a regression may validate it.
    implied = {"validation"} if "regression" in terms.kinds else set()
    kinds = {ANALYSIS_NAMES.get(offer.entrypoint, "code")}
    listed: dict[str, tuple[Sequence[object], Sequence[object]]] = {
        "dataset": ([offer.dataset], [terms.dataset]),
        "kinds": (sorted(kinds - implied), terms.kinds),
        "metrics": (offer.metrics, study.metrics),
        "pretrainedModels": (offer.study.pretrained_models, study.pretrained_models),
        "sites": (offer.partners, sites),
    }
    for term, (names, allowed) in listed.items():
        unlisted = [name for name in names if name not in allowed]
        if unlisted:
            yield TermDifference(term, unlisted, list(allowed))


def _check_numbers(
    terms: StudyTerms, offer: Offer, sites: Sequence[str]
) -> Iterator[TermDifference]:
    """Yield the numbers of a job that exceed their limits."""
    workers = max(offer.replicas, offer.cohort.workers if offer.cohort else 0)
    limited = {
        "rounds": (offer.rounds, terms.rounds),
        "workersPerSite": (len(offer.indexes), terms.workers_per_site),
        "workers": (workers, len(sites) * terms.workers_per_site),
    }
    for term, (number, limit) in limited.items():
        if number > limit:
            yield TermDifference(term, number, limit)


def _check_disclosure(
    terms: StudyTerms, offer: Offer, disclosure: Disclosure
) -> Iterator[TermDifference]:
    """Yield how a job reveals more than the terms allow."""
    if exceeds(disclosure.level, terms.disclosure):
        yield TermDifference("disclosure", disclosure.level, terms.disclosure)
    if disclosure.pooled_thresholds and not terms.pooled_thresholds:
        yield TermDifference("pooledThresholds", asked=True, agreed=False)
    yield from _check_risk_times(terms, disclosure)
    if offer.has_baselines and not terms.comparison:
        yield TermDifference("comparison", asked=True, agreed=False)


def _compare_codebooks(asked: StudySpec, agreed: StudySpec) -> list[TermDifference]:
    # A site does this in every pass, and listing hundreds of variables is slow.
    if asked.codebook == agreed.codebook:
        return []
    return find_amendments(_list_codebook(asked), _list_codebook(agreed))


def _check_risk_times(terms: StudyTerms, disclosure: Disclosure) -> Iterator[TermDifference]:
    # A site counts the events between the times of one job, so jobs must not divide the times up.
    has_other_times = set(disclosure.risk_times) != set(terms.risk_times)
    if disclosure.risk_times and has_other_times and exceeds("detailed", terms.disclosure):
        yield TermDifference("riskTimes", list(disclosure.risk_times), list(terms.risk_times))


def _check_arguments(terms: StudyTerms, offer: Offer) -> Iterator[TermDifference]:
    of_server = {f"aggregation.{name}": value for name, value in offer.algorithm_parameters.items()}
    for name, value in [*split_arguments(offer).varying, *of_server.items()]:
        choices = terms.arguments.get(name, ())
        if not any(_matches(value, choice) for choice in choices):
            yield TermDifference(f"arguments.{name}", value, list(choices))


def _check_role(
    terms: StudyTerms, offer: Offer, disclosure: Disclosure, site: str
) -> Iterator[TermDifference]:
    """Yield how a job exposes a site more than its role in the study does."""
    if offer.evaluate_only or disclosure.validates:
        # An evaluation leaves without masks or noise. So a site that trains may be asked for one
        # only if the study shows each site's results anyway, and promises no noise.
        evaluators = [name for name in terms.validation_sites if name not in terms.sites]
        if terms.results_by_site and terms.privacy is None:
            evaluators += terms.sites
        if site not in evaluators:
            yield TermDifference("validationSites", site, evaluators)
        return

    if site not in terms.sites:
        yield TermDifference("sites", site, list(terms.sites))
    if not terms.results_by_site:
        # A sum without one site, subtracted from a sum with it, is that site's own result.
        if set(offer.partners) < set(terms.sites):
            yield TermDifference("sites", list(offer.partners), list(terms.sites))
        if disclosure.by_site:
            yield TermDifference("resultsBySite", asked=True, agreed=False)
        for setting in _find_revealing_settings(terms, offer, disclosure):
            yield TermDifference("resultsBySite", asked=f"yes (for {setting})", agreed=False)
    if not disclosure.is_built_in:
        yield from _check_fixed_settings(terms, offer)
    yield from _check_masks(terms, offer)
    yield from _check_noise(terms, offer)


def _find_revealing_settings(
    terms: StudyTerms, offer: Offer, disclosure: Disclosure
) -> Iterator[str]:
    """Yield the settings of a job with which sums of all sites can show one site's update."""
    is_training = not disclosure.is_built_in
    # Two sums of the same updates with different weights can be solved for one of them.
    if "equal_weights" in offer.settings:
        yield "aggregation.weighting equal"
    # Clipping changes the weights of only the largest updates.
    if "clip_norm" in offer.settings:
        yield "aggregation.clipNorm"
    # A strategy can ask for two such sums at once, as SCAFFOLD does. Whatever the hub claims, a
    # worker takes a strategy's requests only if its settings have methods.
    if offer.custom_strategy or (is_training and "methods" in offer.settings):
        yield "a strategy"
    # A limit can restart only the slowest site, and a restart can change how it shuffles.
    if is_training and offer.has_stall_limit:
        yield "task.stallSeconds"
    # Add the settings of local training that only a study with `resultsBySite` allows.
    for field in list_used_fields(offer.work_terms):
        if field.study_class is StudyClass.BY_SITE:
            yield field.path

    cohort = offer.cohort
    if cohort is None:
        return
    # Two jobs would differ only in what the slowest site has left out.
    if cohort.min_epochs < offer.epochs:
        yield "workload.policy balanced"
    # A further worker adds to a site's weight, and another slot shuffles and splits its rows anew.
    if is_training and not _has_standard_slots(cohort, terms.workers_per_site):
        yield "sites that do not have workersPerSite slots each, in alphabetical order"


def _has_standard_slots(cohort: CohortTerms, workers_per_site: int) -> bool:
    partners = sorted(cohort.sites, key=lambda partner: partner.name)
    for position, partner in enumerate(partners):
        first_slot = position * workers_per_site
        if partner.indexes != tuple(range(first_slot, first_slot + workers_per_site)):
            return False
    return True


def _check_fixed_settings(terms: StudyTerms, offer: Offer) -> Iterator[TermDifference]:
    """Yield the settings of a training job that are not exactly those of the terms.

    Comparing the models of two nearly equal jobs can reveal single records. So an upper limit would
    not do: two jobs within it could differ by a single batch.
    """
    start_file = offer.initial_weights
    # An offer has the hash of its start file, None if there is no file, or "" if the hash is unset.
    if start_file == "":
        start_file = "a file without task.initialWeightsSha256"
    is_compressed = any(name in offer.settings for name in _COMPRESSION_SETTINGS)

    # For each term, pair the value that the job asks for with the one that was agreed.
    fixed: dict[str, tuple[Any, Any]] = {
        "epochs": (offer.epochs, terms.epochs),
        "initialWeightsSha256": (start_file, terms.initial_weights_sha256),
        # These two change the model only slightly. Updates from nearly equal models differ mainly
        # by the few records for which a ReLU switches, and so expose those records.
        "serverOptimizer": (offer.server_optimizer, terms.server_optimizer),
        "compression": (is_compressed, terms.compression),
        # Take the seed from the settings, which the worker enforces. Their values are JSON texts.
        "seed": (offer.settings.get("seed", "0"), json.dumps(terms.seed)),
    }
    # Add the settings of local training that a study fixes.
    work_terms = offer.work_terms
    for term, field in JOB_FIELDS.items():
        if field.study_class is StudyClass.FIXED:
            # A study that has no term for a setting allows only its default.
            default = WorkTerms.model_fields[term].default
            allowed = getattr(terms, to_snake(field.name), default)
            fixed[field.name] = (getattr(work_terms, term), allowed)
    for term, (asked, agreed) in fixed.items():
        if asked != agreed:
            yield TermDifference(term, asked, agreed)


def _check_masks(terms: StudyTerms, offer: Offer) -> Iterator[TermDifference]:
    """Yield how a job's secure aggregation is weaker than the terms promise."""
    cohort = offer.cohort
    if cohort is None:
        if terms.secure_aggregation:
            yield TermDifference("secureAggregation", asked=False, agreed=True)
        return
    if cohort.organizations > len(cohort.sites):
        yield TermDifference("sites", "the organizer's own workers", list(terms.sites))
    members = cohort.members(terms.members)
    if members.problem:
        yield TermDifference("members", "sums of some sites", terms.members)
    smallest = cohort.organizations if members.everyone else cohort.smallest
    if smallest < terms.minimum_cohort:
        yield TermDifference("minimumCohort", smallest, terms.minimum_cohort)


def _check_noise(terms: StudyTerms, offer: Offer) -> Iterator[TermDifference]:
    """Yield how a job's differential privacy is weaker than the terms promise."""
    budget = terms.privacy
    plan = offer.privacy
    if budget is None:
        return
    # A built-in analysis adds no noise, whatever its offer says.
    if plan is None or offer.entrypoint in ANALYSIS_NAMES:
        yield TermDifference("privacy", None, budget.model_dump())
        return
    if plan.delta > budget.delta:
        yield TermDifference("privacy.delta", plan.delta, budget.delta)
    if plan.unit != budget.unit:
        yield TermDifference("privacy.unit", plan.unit, budget.unit)


class SplitArguments(NamedTuple):
    """The arguments of a job, divided by whether its study lets them vary."""

    fixed: list[tuple[str, str | None]]
    """Names and values in their order, with None for each value that may vary."""
    varying: list[tuple[str, str]]


def split_arguments(offer: Offer) -> SplitArguments:
    """Divide a job's parameters, and its script's options. Raise ValueError for unclosed quotes."""
    parameters = offer.chosen_parameters
    options: list[tuple[str, str]] = []
    terms = offer.study.terms
    may_vary = () if terms is None else tuple(terms.arguments)
    if is_script(offer.entrypoint):
        options += _pair_options(shlex.split(parameters.pop("args", "")), may_vary)
    arguments = [*sorted(parameters.items()), *options]
    return SplitArguments(
        fixed=[(name, None if name in may_vary else value) for name, value in arguments],
        varying=[(name, value) for name, value in arguments if name in may_vary],
    )


def _pair_options(words: Sequence[str], options: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each of these options with its value, and all other words with an empty name."""
    remaining = iter(words)
    for word in remaining:
        name, equals, value = word.partition("=")
        if name not in options:
            yield "", word
        elif equals:
            yield name, value
        else:
            yield name, next(remaining, "")


def _matches(value: str, allowed: str) -> bool:
    """Return whether a value is the allowed one, or a number in a range such as ``1..5``."""
    low, _, high = allowed.partition("..")
    try:
        return value == allowed or float(low) <= float(value) <= float(high)
    except ValueError:
        return False
