"""Give a job its study and its sites, and find what they would refuse before anything is sent.

This module is the `fedcore.extension.SitePreparation` that `fedcore.jobs.preparation` calls.
"""

from __future__ import annotations

import ast
import posixpath
import re
import sys
import time
from dataclasses import replace
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.installation import is_analysis, is_own_code
from fedcore._util.text import count, first_names
from fedcore.engine.welcome import make_welcome
from fedcore.jobs.preparation import find_source_file, raise_problems
from fedcore.protocol.sums import MAX_VALUES
from fedcore.shipping.errors import ProjectError
from fedcore.spec.loading import check_draft, load_settings
from fedcore.spec.sections.study import StudySpec, find_study_file
from fedcore.tasks.code_digest import hash_code
from fedcore.tasks.context import Context, context_arguments
from fedcore.tasks.entrypoint_check import check_entrypoint
from fedcore_studies.disclosure_level import job_disclosure
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.admission import find_source
from fedcore_studies.federation.study_terms import find_excess, show_term

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence
    from pathlib import Path

    from fedcore.jobs.interface import Messenger, PreparedProject, RunRequest
    from fedcore.shipping.archive import ProjectArchive
    from fedcore.spec import Spec
    from fedcore.spec.loading import Draft


_SUM_CALL = re.compile(rb"\b(sum|fit)_across_sites\s*\(")


def choose_sites(draft: Draft, members: Collection[str], request: RunRequest) -> None:
    """Give a job the sites that the request names. See `assign_sites`."""
    assign_sites(draft, members, request.sites, request.validation_sites)


def check_project(project: PreparedProject) -> PreparedProject:
    """Return a project as its sites will approve it.

    Raise `InvalidJobError` or `ProjectError` for what every site would refuse.
    """
    folder = project.file.parent.resolve()
    archive = project.archive
    if project.for_sites and archive is not None and _may_make_sums(project.spec, folder, archive):
        project = replace(project, spec=_allow_sums(project.draft, project.spec))
    _check_offer(project, folder)
    _pin_start_weights(project, folder)
    pinned_spec = check_draft(project.draft).spec
    raise_problems(project.draft, _find_study_excess(pinned_spec))
    return project


def announce(project: PreparedProject, messenger: Messenger) -> None:
    """Say what the sites are asked for."""
    spec = project.spec
    archive = project.archive
    messenger.say(f"asking {first_names([site.name for site in spec.workers.sites], 12)}")
    if spec.workers.evaluators or job_disclosure(spec).has_metrics:
        metrics = Offer.of(spec, None, uid="new", name="new", coordinator_key="").metrics
        messenger.say(
            f"the sites are asked for these metrics: {', '.join(metrics) or 'none'}; name any "
            "others in spec.study.metrics"
        )
        withheld = sorted(_find_logged_names(project) - set(metrics))
        if withheld:
            messenger.say(
                f"warning: the code also logs {first_names(withheld, 12)}, which the sites will "
                "not send"
            )
    if spec.study is not None and spec.study.sums:
        messenger.say(
            f"the sites are asked for sums of up to {spec.study.sums} values (study.sums)"
        )
    if archive is None or not project.for_sites:
        messenger.say("the sites get no files, because the analysis is built in")


def _find_logged_names(project: PreparedProject) -> set[str]:
    """Return the keywords of all calls of ``fedcore.log`` in the code that the sites get."""
    if project.archive is None or not project.for_sites:
        return set()
    names: set[str] = set()
    for name in project.archive.names:
        if not name.endswith(".py"):
            continue
        try:
            tree = ast.parse((project.file.parent / name).read_bytes())
        except (SyntaxError, ValueError):  # the task does not import this file
            continue
        for node in ast.walk(tree):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "fedcore.log":
                names.update(keyword.arg for keyword in node.keywords if keyword.arg)
    return names


def describe_new_review(before: Spec, after: Spec) -> str | None:
    """Return a note if a job's sites have to review its code again after an edit."""
    runs_script_at_sites = bool(after.workers.sites) and after.task.script is not None
    if not runs_script_at_sites or after.rounds == before.rounds:
        return None
    return (
        f"note: each site has to review the script again, for {count(after.rounds, 'round')}, and "
        "the job has no finished model until its new end"
    )


def _pin_start_weights(project: PreparedProject, folder: Path) -> None:
    """Add the digest of the start weights to the job, so that the sites approve this very file."""
    task = project.spec.task
    if task.initial_weights is None or task.initial_weights_sha256 is not None:
        return
    if task.copies_start_model:
        problem = (
            f"sites approve the model by its SHA-256; set it to that of {task.initial_weights}"
        )
        raise_problems(project.draft, [("task.initialWeightsSha256", problem)])
    # An absolute path may name a file that only the coordinator has.
    if not posixpath.isabs(task.initial_weights):
        digest = hash_file(folder / task.initial_weights)
        project.draft.data["spec"]["task"]["initialWeightsSha256"] = digest


def _may_make_sums(spec: Spec, folder: Path, archive: ProjectArchive) -> bool:
    """Return whether a job trains with code that calls for a sum across sites."""
    sources = (folder / name for name in archive.names if name.endswith(".py"))
    return not spec.only_evaluates and any(_SUM_CALL.search(file.read_bytes()) for file in sources)


def _allow_sums(draft: Draft, spec: Spec) -> Spec:
    """Ask the sites of a single job to allow its sums. A study's terms have to allow them."""
    study = spec.study
    if study is None or study.sums:
        return spec
    if study.terms is None and "sums" not in study.model_fields_set:
        draft.data["spec"]["study"]["sums"] = MAX_VALUES
        return check_draft(draft).spec
    # A start file may have all the totals that the code needs.
    if spec.task.initial_weights is None:
        problem = (
            "the code makes sums across sites; set how many values they may have, such as 1000"
        )
        raise_problems(draft, [("study.sums", problem)])
    return spec


def add_study(draft: Draft, folder: Path) -> None:
    """Give a job the nearest study file, and let it default to the study's dataset."""
    match draft.data:
        case {"spec": {"task": dict(task)} as spec}:
            pass
        case _:  # the job is malformed, which its validation reports
            return
    file = find_study_file(folder)
    if file is not None:
        if "study" in spec:
            draft.add(("spec", "study"), f"the study is described in {file}; remove one of the two")
        study = load_settings(file, StudySpec)
        spec["study"] = study.model_dump(mode="json", by_alias=True, exclude_unset=True)
    terms = _draft_terms(draft)
    if "dataset" in terms:
        task.setdefault("dataset", terms["dataset"])


def _draft_terms(draft: Draft) -> dict[str, Any]:
    match draft.data:
        case {"spec": {"study": {"terms": dict(terms)}}}:
            return terms
    return {}


def assign_sites(
    draft: Draft,
    members: Collection[str],
    sites: Sequence[str] = (),
    validation_sites: Sequence[str] = (),
) -> None:
    """Replace a draft's workers by one for each site, unless it lists its sites already.

    `check_draft` reports any problems.

    Parameters
    ----------
    draft : Draft
    members : collection of str
        All sites of the federation.
    sites : sequence of str
        The sites that train. By default, those of the study, or else all that do not validate.
    validation_sites : sequence of str
        The sites that only evaluate.
    """
    try:
        workers = draft.data["spec"].setdefault("workers", {})
        evaluators = workers.get("evaluators")
    except (LookupError, TypeError, AttributeError):  # the job is malformed
        return
    sites_field = ("spec", "workers", "sites")
    if workers.get("sites"):
        if sites or validation_sites:
            draft.add(
                sites_field,
                "the job already lists its sites; remove them, or name no others",
            )
        return

    # Decide which sites train, and which only evaluate.
    only_evaluates = evaluators and evaluators == workers.get("replicas")
    terms = _draft_terms(draft)
    if only_evaluates:
        default_sites = terms.get("validationSites") or sorted(members)
        validation_sites = [*sites, *validation_sites] or default_sites
        sites = []
    elif terms or not sites:
        # Sort even the names that the user gave: all jobs of a study must give a site one slot.
        default_trainers = set(terms.get("sites", members)) - set(validation_sites)
        sites = sorted(sites or default_trainers)
    # The evaluators have the highest indexes.
    names = [*sites, *validation_sites]

    unknown = [name for name in names if name not in members]
    if unknown:
        draft.add(
            sites_field,
            f"{', '.join(unknown)} has not joined the federation; its sites are "
            f"{', '.join(sorted(members)) or 'none'}",
        )
    if evaluators and not validation_sites:
        draft.add(
            ("spec", "workers", "evaluators"),
            "name the validation sites, or set this to 0",
        )

    # Give each site one worker.
    worker_counts = {"replicas": len(names), "evaluators": len(validation_sites)}
    for name, number in worker_counts.items():
        field = ("spec", "workers", name)
        # The number in the job file is for local runs, but one from --set must take effect.
        is_overridden = draft.location(field).override == ".".join(field)
        if is_overridden and workers.get(name) != number:
            draft.add(field, "each site gets one worker; name the sites instead")
        workers[name] = number
    workers["sites"] = [{"name": name, "indexes": str(index)} for index, name in enumerate(names)]


def _check_offer(project: PreparedProject, folder: Path) -> None:
    """Refuse a job that every site would refuse, or could not run."""
    spec = project.spec
    raise_problems(project.draft, find_site_objections(spec))
    entrypoint = spec.task.worker_entrypoint

    # 1. Check that the sites can review the files that are shipped to them.
    shipped: Sequence[str] = ()
    if project.archive is not None and project.for_sites:
        from fedcore_studies.federation.site.job_code import check_reviewable  # slow to import

        check_reviewable(project.archive.data)
        shipped = project.archive.names

    # 2. Look for mistakes in the parameters of a built-in analysis, or else in the task's code.
    source = find_source(entrypoint)
    if source == "built-in":
        # Skip the check if this machine lacks the packages that it needs (the extra `tables`).
        # That is no error, since they may be installed only on the cluster.
        has_table_packages = find_spec("formulaic") and find_spec("polars")
        if not has_table_packages:
            return
        context = Context(**context_arguments(make_welcome(spec, "")))
        mistake = check_entrypoint(entrypoint, context=context)
        if mistake is not None:
            raise_problems(project.draft, [("task", mistake.describe(within="task"))])
    else:
        _check_code(entrypoint, folder, shipped)

    # 3. Sites already have FedCore's analyses and examples. The hub has to send any other code.
    needs_shipped_code = source == "hub"
    if needs_shipped_code and not shipped:
        raise ProjectError(
            f"sites run only code that they have reviewed, but {entrypoint} is not in the "
            "project; add a file that imports it, and name that"
        )


def _find_study_excess(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield how a job exceeds its study's terms. Only the sites count its jobs and its epsilon."""
    if spec.study is None or spec.study.terms is None:
        return
    disclosure = job_disclosure(spec)
    excess: set[str] = set()
    for site in spec.workers.sites:
        offer = Offer.of(spec, site, uid="new", name="new", coordinator_key="")
        for term, asked, agreed in find_excess(spec.study, offer, disclosure, site.name):
            excess.add(
                f"{term}: the job needs {show_term(asked)}, the terms say {show_term(agreed)}"
            )
    for difference in sorted(excess):
        yield "study.terms", f"{difference}; change the job, or amend the study"
    if time.time() >= spec.study.terms.ends_at:
        yield "study.terms.until", "the study has ended; amend it with a later date"


def find_study_objections(study: StudySpec | None) -> Iterator[tuple[str, str]]:
    """Yield each field that the stewards need and a study lacks, with advice."""
    if study is None or not study.purpose.strip():
        yield (
            "study.purpose",
            "missing; tell the data stewards in a sentence or two why you need their data",
        )
    if study is None or not study.contact.strip():
        yield "study.contact", "missing; tell the data stewards whom they can ask, and how"


def find_site_objections(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield each field of a spec that every site would refuse, with the reason."""
    entrypoint = spec.task.worker_entrypoint
    yield from find_study_objections(spec.study)

    has_one_worker_per_site = len(spec.workers.sites) == spec.workers.replicas
    has_numbered_tables = "{index}" in spec.task.parameters.get("table", "")
    if has_one_worker_per_site and has_numbered_tables and is_analysis(entrypoint):
        yield (
            "task.parameters.table",
            "this names the example tables of a local run; remove it, since each site names its "
            "own table",
        )
    if spec.aggregation.max_norm is not None and spec.masking is not None:
        yield (
            "aggregation.maxNorm",
            "sites refuse this with secure aggregation, since a rejection reveals something; use "
            "spec.aggregation.clipNorm",
        )
    package = re.split("[.:]", entrypoint)[0]
    if ":" in entrypoint and package in sys.stdlib_module_names:
        yield "task.entrypoint", f"{package} is a module of Python's standard library; rename yours"


def _check_code(entrypoint: str, folder: Path, shipped: Sequence[str]) -> None:
    """Raise `ProjectError` for the mistakes that show without running the task."""
    source = find_source_file(entrypoint)
    attribute = entrypoint.partition(":")[2]
    for name in dict.fromkeys([source, *hash_code(entrypoint, folder)]):
        is_source_file = name.endswith(".py") and (folder / name).is_file()
        # The sites have their own installation of FedCore.
        if not is_source_file or is_own_code(name):
            continue
        if name not in shipped:
            raise ProjectError(
                f"the task needs {name}, which is ignored or looks like credentials; see "
                ".fedcoreignore"
            )
        try:
            code = ast.unparse(ast.parse((folder / name).read_bytes(), name))
        except SyntaxError as error:
            raise ProjectError(f"{name}:{error.lineno}: {error.msg}") from None
        # A module can also get a name from a star import or from `__getattr__`.
        definition = rf"\b{attribute.partition('.')[0]}\b|import \*|__getattr__"
        if name == source and attribute and not re.search(definition, code):
            raise ProjectError(f"{name} has no {attribute}; correct spec.task.entrypoint")
