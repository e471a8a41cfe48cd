"""Ask the sites to approve a study, and wait for their answers."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from pydantic import ValidationError

from fedcore._util.text import count, validation_message
from fedcore.jobs.errors import JobError
from fedcore.spec.needed_sites import OTHER_SITES_SECONDS
from fedcore_studies.federation.offers import StudyRequest
from fedcore_studies.federation.site.inspection import inspect_offer
from fedcore_studies.federation.standing import OUT, Standing
from fedcore_studies.jobs.preparation import find_study_objections

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.jobs.interface import Messenger
    from fedcore.spec import StudySpec
    from fedcore.spec.sections.study import StudyTerms
    from fedcore_studies.federation.standing import StudyOverview, StudyParticipant
    from fedcore_studies.jobs.interface import StudyBackend

_POLL_SECONDS = 1.0


def wait_for_sites(backend: StudyBackend, study: StudySpec, messenger: Messenger) -> None:
    """Offer a study with terms, and say what its sites answer until those that train are ready.

    Raises
    ------
    JobError
        One of those sites says no, or the study is invalid, expires or is amended meanwhile.
    """
    terms = study.terms
    assert terms is not None
    _check_study(study, terms)
    # A study that only validates a model has no site that trains.
    needed = terms.sites or terms.validation_sites
    # The request has their keys, which the stewards compare.
    absent = sorted(set(needed).difference(backend.members()))
    if absent:
        raise JobError(
            f"the federation lacks {', '.join(absent)}; invite and admit every site of the study, "
            "or change its terms"
        )

    overviews = _follow(backend, terms, backend.request_study(study))
    said: list[str] = []
    for overview in overviews:
        sites = [site for site in overview.sites if site.name in needed]
        if any(site.standing in OUT for site in sites):
            raise JobError("\n".join(_collect_refusals(overview, overviews)))
        lines = [site.sentence for site in overview.sites]
        if overview.problem:
            lines.append(overview.problem)
        for line in lines:
            if line not in said:
                messenger.say(line)
        said = lines
        if all(site.standing in {Standing.READY, Standing.AWAY} for site in sites):
            messenger.say(_describe_approval(sites, terms))
            return


def _check_study(study: StudySpec, terms: StudyTerms) -> None:
    """Raise `JobError` for what every site would refuse."""
    problems = [f"{field}: {problem}" for field, problem in find_study_objections(study)]
    if not terms.all_sites:
        problems.append("study.terms.sites: there is no site to ask")
    if problems:
        raise JobError("\n".join(problems))
    _check_date(terms)
    try:
        request = StudyRequest(uid="draft", name=terms.name, study=study)
    except ValidationError as error:
        problem = validation_message(error.errors()[0])
        raise JobError(f"the study cannot be offered: {problem}") from None
    obstacle = inspect_offer(request).obstacle
    if obstacle is not None:
        raise JobError(obstacle.for_site)


def _check_date(terms: StudyTerms) -> None:
    if time.time() >= terms.ends_at:
        raise JobError(f"the study ended on {terms.until}; to go on, amend terms.until")


def _follow(backend: StudyBackend, terms: StudyTerms, uid: str) -> Iterator[StudyOverview]:
    """Yield the answers to a request again and again. Raise `JobError` once it is off offer."""
    while True:
        _check_date(terms)
        overview = backend.read_study(terms.name)
        if overview.uid != uid:
            raise JobError(f"another call or job has amended the study {terms.name}; call again")
        yield overview
        _pause()


def _pause() -> None:
    time.sleep(_POLL_SECONDS)


def _collect_refusals(overview: StudyOverview, later: Iterator[StudyOverview]) -> list[str]:
    """Describe each site that says no, once all that are connected have had time to answer."""
    deadline = time.monotonic() + OTHER_SITES_SECONDS
    refusals: dict[str, str] = {}
    while True:
        sites = overview.sites
        refusals |= {site.name: site.sentence for site in sites if site.standing in OUT}
        have_all_answered = all(site.standing is not Standing.UNANSWERED for site in sites)
        if have_all_answered or time.monotonic() >= deadline:
            return sorted(refusals.values())
        overview = next(later)


def _describe_approval(sites: Sequence[StudyParticipant], terms: StudyTerms) -> str:
    # Each site keeps its own count, and the first to run out stops the study.
    counts = [site.answer.jobs_left for site in sites if site.answer is not None]
    jobs_left = min((number for number in counts if number is not None), default=terms.jobs)
    return (
        f"The study is approved at {count(len(sites), 'site')}, and the data fits the codebook. "
        f"It has {jobs_left} of {count(terms.jobs, 'job')} left."
    )
