"""Check a job against a site's policy. No approval can overrule these checks.

Nothing here reads the site's data.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal, TypeAlias

from fedcore._util.text import count
from fedcore.spec.analyses import find_protocol
from fedcore.spec.sections.codebook import Codebook
from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.disclosure_level import Disclosure, find_disclosure
from fedcore_studies.federation.errors import ProtocolMismatchError
from fedcore_studies.federation.study_terms import ANALYSIS_NAMES

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from fedcore.protocol.messages import Welcome
    from fedcore_studies.federation.offers import CohortTerms, Offer, StudyRequest
    from fedcore_studies.federation.site.policy import HubAddress, SitePolicy
    from fedcore_studies.federation.site.policy_datasets import SiteDataset

CodeSource: TypeAlias = Literal["built-in", "example", "hub"]
_EXAMPLES = {"fedcore.tasks.mnist:task", "fedcore.tasks.mnist:numpy_task"}
"""The tasks that come with FedCore. A hub must not be able to call any other function in it."""


@dataclass(frozen=True, slots=True)
class Grant:
    """What a policy allows one job: a dataset with its name, and a disclosure level."""

    name: str
    dataset: SiteDataset
    disclosure: Disclosure

    def min_samples(self, method: str) -> int:
        """Return the minimum number of samples that a task must have for a reply."""
        return max(self.dataset.min_samples or 1, self.min_rows(method))

    def min_rows(self, method: str) -> int:
        """Return the minimum number of rows that the work for a reply has to use."""
        # A built-in analysis applies the dataset's thresholds itself.
        is_exempt = self.disclosure.level == "detailed" or self.disclosure.is_built_in
        if method != "train" or is_exempt:
            return 1
        dataset = self.dataset
        # A site that takes part with very few samples lowers the default, but not its own minCount.
        if dataset.min_count is None and dataset.min_samples is not None:
            return min(dataset.min_samples, dataset.rules.min_count)
        return dataset.rules.min_count


def find_source(entrypoint: str) -> CodeSource:
    """Return where the code of an entrypoint has to come from."""
    if entrypoint in ANALYSIS_NAMES:
        return "built-in"
    return "example" if entrypoint in _EXAMPLES else "hub"


def refuse(problems: Iterable[str]) -> None:
    """Raise ValueError with all problems, if there are any."""
    message = "; ".join(problems)
    if message:
        raise ValueError(message)


def admit_study(
    datasets: Mapping[str, SiteDataset], request: StudyRequest, site: str, public_key: str
) -> SiteDataset:
    """Return the dataset that a study asks this site for, or raise ValueError.

    The terms may go beyond the dataset's rules, because each job is checked against both.
    """
    terms = request.study_terms
    if site not in terms.sites + terms.validation_sites:
        raise ValueError("its terms do not name this site")
    keys = request.partner_keys
    has_partners = terms.secure_aggregation and site in terms.sites
    expected_partners = terms.sites if has_partners else ()
    if set(keys) != set(expected_partners):
        raise ValueError("its partners are not the sites of its terms")
    # All sites could have been given the same false key for this one, and so the same fingerprint.
    if has_partners and keys[site] != public_key:
        raise ValueError("its list of partners has a different key for this site")
    return datasets[_choose_dataset(datasets, terms.dataset)]


def admit_offer(policy: SitePolicy, hub: HubAddress | None, offer: Offer) -> Grant:
    """Return what an offered job may do with the site's data, or raise ValueError."""
    # This comes first, because another protocol may have parameters that look invalid here.
    check_protocol(offer)
    return admit_inspected(policy, hub, offer, find_offer_disclosure(offer))


def admit_inspected(
    policy: SitePolicy, hub: HubAddress | None, offer: Offer, disclosure: Disclosure
) -> Grant:
    """Return what a job may do with the site's data, or raise ValueError with all violations.

    This is the quick part of `admit_offer`, given the result of `find_offer_disclosure`.
    """
    datasets = policy.offered_to(hub)
    grant = _apply_rules(
        datasets, disclosure, offer, offer.settings, trains=not offer.evaluate_only
    )

    problems = [*policy.limits.check_work(offer.epochs, offer.rounds)]
    problems += policy.limits.check_steps(offer.steps)
    # Both must agree: the steward is shown `offer.steps`, but the worker is held to the settings.
    if not offer.evaluate_only and offer.work_terms.local_steps != offer.steps:
        problems.append("its terms contradict each other in the number of steps")
    problems += _check_secure_aggregation(policy, offer, grant)

    if grant.disclosure.pooled_thresholds and offer.study.terms is None:
        problems.append("pooled thresholds need a study with the term pooledThresholds")
    if grant.disclosure.risk_times and offer.study.terms is None:
        problems.append("absolute risk needs a study with the term riskTimes")
    if grant.disclosure.is_built_in:
        problems += _check_table_counts_once(offer)
        problems += _check_site_labels(offer)
    refuse(dict.fromkeys(problems))  # without duplicates
    return grant


def check_protocol(offer: Offer) -> None:
    """Raise `ProtocolMismatchError` if the site would compute something else than the hub."""
    site_protocol = find_protocol(offer.entrypoint)
    if offer.analysis_protocol != site_protocol:
        analysis = ANALYSIS_NAMES.get(offer.entrypoint, "this analysis")
        raise ProtocolMismatchError(
            analysis, offer.analysis_protocol, site_protocol, offer.hub_version
        )


def find_offer_disclosure(offer: Offer) -> Disclosure:
    """Return what a job reveals, or raise ValueError. A hub can make this take long."""
    # The task has to get the codebook that the steward sees.
    codebook = offer.study.codebook
    parameter = offer.parameters.get("codebook")
    if parameter is not None and Codebook.model_validate_json(parameter) != codebook:
        raise ValueError("its parameter codebook is not the codebook of its study")
    check_codebook(codebook)
    return _find_disclosure(offer.entrypoint, offer, trains=not offer.evaluate_only)


def check_codebook(codebook: Codebook | None) -> None:
    """Raise ValueError if the expressions of a codebook cannot be evaluated."""
    if codebook is not None:
        from fedcore_studies.analyses.cohort.building import empty_cohort  # needs polars

        empty_cohort(codebook)


def _check_secure_aggregation(policy: SitePolicy, offer: Offer, grant: Grant) -> Iterator[str]:
    """Yield how a job's secure aggregation, or the lack of it, violates the policy."""
    is_required = grant.dataset.needs_secure_aggregation
    # Masks need a cohort, and a site that only evaluates is never in one.
    if offer.masked != (offer.cohort is not None) or (offer.masked and offer.evaluate_only):
        yield "its terms contradict each other in secure aggregation"
    elif offer.cohort is not None:
        yield from _check_cohort(offer, offer.cohort, grant.dataset)
        yield from policy.limits.check_work(offer.cohort.min_epochs, last_round=0)
    elif is_required:
        yield "it would not use secure aggregation"
    if offer.masked and grant.disclosure.validates and is_required:
        yield "a validation shows the site's own figures despite secure aggregation"


def _check_table_counts_once(offer: Offer) -> Iterator[str]:
    """Yield how an analysis would use only a part of the site's table, or use it several times."""
    if "table" in offer.parameters:
        yield "it has the parameter table, but all files of a dataset are one cohort"
    if len(offer.indexes) > 1:
        yield "it has several worker slots for the site, whose table would count more than once"


def _check_site_labels(offer: Offer) -> Iterator[str]:
    """Yield a problem if an analysis would show one site's results under another's name.

    It labels them by the parameter ``sites``, which has a name for each worker slot.
    """
    if offer.evaluate_only or "sites" not in offer.parameters:
        return
    labels = dict(enumerate(offer.parameters["sites"].split()[: offer.replicas]))
    labels_every_slot = len(labels) == offer.replicas
    names_every_site = set(offer.partners) <= set(labels.values())
    # Only an offer with secure aggregation says which site owns which slot.
    owners = offer.cohort.sites if offer.cohort else ()
    matches_owners = all(labels.get(slot) == site.name for site in owners for slot in site.indexes)
    if not (labels_every_slot and names_every_site and matches_owners):
        yield "its parameter sites does not list its sites"


def grant_data(
    datasets: Mapping[str, SiteDataset],
    entrypoint: str,
    job: Offer | Welcome,
    settings: Mapping[str, str],
    *,
    trains: bool,
) -> Grant:
    """Check what a coordinator announces against the rules of its dataset.

    Raises ValueError with all violations.
    """
    disclosure = _find_disclosure(entrypoint, job, trains=trains)
    return _apply_rules(datasets, disclosure, job, settings, trains=trains)


def _find_disclosure(entrypoint: str, job: Offer | Welcome, *, trains: bool) -> Disclosure:
    """Return what a job reveals. A site that only evaluates sends metrics, and adds no noise."""
    plan = job.privacy if trains else None
    methods = job.methods if trains else None
    try:
        disclosure = find_disclosure(
            entrypoint, job.parameters, methods or (), job.disclosure, private=plan is not None
        )
    except InvalidParameterError as error:
        raise ValueError(str(error)) from None
    return disclosure if trains else replace(disclosure, has_metrics=True)


def _apply_rules(
    datasets: Mapping[str, SiteDataset],
    disclosure: Disclosure,
    job: Offer | Welcome,
    settings: Mapping[str, str],
    *,
    trains: bool,
) -> Grant:
    """Choose a job's dataset, and raise ValueError if the job breaks any of its rules."""
    name = _choose_dataset(datasets, job.dataset)
    dataset = datasets[name]
    plan = job.privacy if trains else None
    problems = [f"dataset {name}: {problem}" for problem in disclosure.violations(dataset.rules)]
    if trains and dataset.evaluate_only and not disclosure.validates:
        problems.append("it wants the site to train, but the policy allows only evaluation")
    budget = dataset.privacy
    if budget is not None and plan is not None and plan.unit != budget.unit:
        problems.append(
            f"it protects each {plan.unit}, but the privacy budget is for each {budget.unit}"
        )
    if "encoding.max_norm" in settings:
        problems.append(
            "aggregation.maxNorm would reveal the size of this site's update despite the masks; "
            "the job can use aggregation.clipNorm instead"
        )
    refuse(problems)
    return Grant(name, dataset, disclosure)


def _choose_dataset(datasets: Mapping[str, SiteDataset], name: str | None) -> str:
    if name is None and len(datasets) == 1:
        return next(iter(datasets))
    if name is not None and name in datasets:
        return name
    asked = f"asks for the dataset {name}" if name else "names no dataset (task.dataset)"
    raise ValueError(
        f"it {asked}, but its hub may use {', '.join(datasets) or 'none'}; see fedcore site "
        "add-dataset"
    )


def _check_cohort(offer: Offer, cohort: CohortTerms, dataset: SiteDataset) -> Iterator[str]:
    """Yield why the partners in secure aggregation would not hide this site's update enough."""
    if not cohort.is_consistent:
        yield "not every partner has its own slots and key"
        return

    # The steward is shown these values, but the worker is held to the settings, so they must agree.
    shown = {
        "masking.min_epochs": cohort.min_epochs,
        "masking.max_epochs": offer.epochs,
        "masking.per_round": cohort.per_round,
        "replicas": cohort.workers,
    }
    for name, value in shown.items():
        if name in offer.settings and offer.settings[name] != json.dumps(value):
            yield f"its terms contradict each other in {name}"

    problem = cohort.members(required_members(offer, dataset)).problem
    if problem:
        yield problem
    if cohort.smallest < dataset.minimum_cohort:
        yield (
            f"a sum may have only {count(cohort.smallest, 'organization')}, at least "
            f"{dataset.minimum_cohort} are required"
        )


def required_members(offer: Offer, dataset: SiteDataset) -> str | None:
    """Return the ``members`` setting for a job: the stricter one of its dataset and its study."""
    terms = offer.study.terms
    if terms is None or dataset.members == "all":
        return dataset.members
    return terms.members
