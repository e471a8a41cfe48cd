"""Prepare a project for a hub or a cluster, and find its mistakes before anything is sent.

A backend calls `prepare_project`, makes its own checks, and then calls `announce`. The project's
code is not imported, because its packages and data may exist only where it runs.
"""

from __future__ import annotations

import ast
import posixpath
import re
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.project import project_files
from fedcore._util.text import count, first_names
from fedcore.federation.offers import Offer
from fedcore.federation.site.admission import find_source
from fedcore.federation.study_terms import find_excess, show_term
from fedcore.integrations.flower.detection import PYPROJECT, is_flower_app
from fedcore.jobs.errors import JobError
from fedcore.protocol.run_files import EVENTS, JOB, MODEL
from fedcore.protocol.sums import MAX_VALUES
from fedcore.shipping.archive import pack
from fedcore.shipping.errors import ProjectError
from fedcore.spec.loading import InvalidJobError, check_draft, load_settings, read_job
from fedcore.spec.sections.study import STUDY_FILE, StudySpec, find_study_file
from fedcore.tasks.code_digest import hash_code
from fedcore.tasks.context import Context
from fedcore.tasks.entrypoint_check import check_entrypoint
from fedcore.tasks.job_disclosure_level import ANALYSES, has_custom_strategy, job_disclosure
from fedcore.tasks.project_lookup import has_entrypoint

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
    from pathlib import Path

    from fedcore.jobs.interface import Messenger, RunRequest
    from fedcore.shipping.archive import ProjectArchive
    from fedcore.spec import Spec
    from fedcore.spec.loading import Draft

_DATA_FILE = re.compile(
    r"\.(csv|tsv|parquet|feather|xlsx|jsonl|npy|npz|h5|pkl|pickle|sqlite|db|dcm|nii)(\.gz)?$",
    re.IGNORECASE,
)

_SUM_CALL = re.compile(rb"\b(sum|fit)_across_sites\s*\(")


@dataclass(frozen=True, slots=True)
class PreparedProject:
    """A valid job, and the files that go with it."""

    file: Path
    """The job file. Its folder is the project."""
    draft: Draft
    """Its ``data`` is the job to submit."""
    spec: Spec
    files: Sequence[Path]
    """The files that the job needs, as absolute paths."""
    archive: ProjectArchive | None
    """None if a hub has nothing to send to its sites."""
    requirements: Sequence[str]
    for_sites: bool
    """Whether the sites get the archive. If not, the task is part of FedCore."""


def prepare_project(
    request: RunRequest,
    find_sites: Callable[[Draft], Collection[str] | None],
    *,
    for_cluster: bool,
    draft: Draft | None = None,
) -> PreparedProject:
    """Read a job, give it its sites, pack its folder, and check both.

    Parameters
    ----------
    request : RunRequest
    find_sites : callable
        Returns the sites among which the job may choose, or None if it runs without any.
    for_cluster : bool
        Whether the coordinator also gets its files from the archive. That of a hub reads a copy of
        the folder, so its archive is only for the sites.
    draft : Draft, optional
        A job that was submitted earlier and gets new files. The job file is then not read.

    Raises
    ------
    JobError
        The job is invalid, or the project cannot be shipped.
    """
    if draft is not None and request.path.is_dir():
        file = request.path / JOB  # it is not read, so it need not exist
    else:
        file = _find_job_file(request.path)
    folder = file.parent.resolve()
    with refusing_project(file):
        if draft is None:
            draft = read_job(file, request.assignments)
            _add_study(draft, folder)
        members = find_sites(draft)
        if members is not None:
            assign_sites(draft, members, request.sites, request.validation_sites)
        spec = check_draft(draft).spec

        files = _list_files(spec, folder, file.name, for_cluster=for_cluster)
        names = [path.relative_to(folder).as_posix() for path in files]
        for_sites = bool(spec.workers.sites) and has_entrypoint(names, spec.task.worker_entrypoint)
        archive = None
        requirements = []
        if for_cluster or for_sites:
            from fedcore.shipping.requirements import read_requirements  # slow to import

            check_not_run_directory(folder)
            archive = pack(folder, files)
            requirements = read_requirements(file.parent)
        if for_sites and archive is not None and _may_make_sums(spec, folder, archive):
            spec = _allow_sums(draft, spec)
        project = PreparedProject(file, draft, spec, files, archive, requirements, for_sites)

        if for_cluster and archive is not None:
            _check_named_files(spec, folder, archive)
        if spec.workers.sites:
            _check_offer(project, folder)
            _pin_start_weights(project, folder)
            pinned_spec = check_draft(draft).spec
            raise_problems(draft, _find_study_excess(pinned_spec))
    return project


def check_not_run_directory(folder: Path) -> None:
    """Raise `JobError` if a folder that is to be shipped has the results of a run."""
    if (folder / EVENTS).exists() and (folder / MODEL).exists():
        raise JobError(f"{folder} is a run directory; name the folder with the task's code")


def announce(project: PreparedProject, messenger: Messenger) -> None:
    """Say what is sent. Ask before the sites get data, because that cannot be undone.

    Raises
    ------
    JobError
        The user has said no.
    """
    spec = project.spec
    archive = project.archive
    if archive is not None and archive.names:
        verb = "the sites get" if project.for_sites else "shipping"
        files = count(len(archive.names), "file")
        messenger.say(f"{verb} {files}: {first_names(archive.names, 50)}")
    if archive is not None and archive.secrets:
        messenger.say(
            f"note: left out, because they look like credentials: {', '.join(archive.secrets)}"
        )
    if not spec.workers.sites:
        return

    messenger.say(f"asking {first_names([site.name for site in spec.workers.sites], 12)}")
    if spec.workers.evaluators or job_disclosure(spec).has_metrics:
        metrics = Offer.of(spec, None, uid="new", name="new", coordinator_key="").metrics
        messenger.say(
            f"the sites are asked for these metrics: {', '.join(metrics) or 'none'}; name any "
            "others in spec.study.metrics"
        )
    if spec.study is not None and spec.study.sums:
        messenger.say(
            f"the sites are asked for sums of up to {spec.study.sums} values (study.sums)"
        )
    if archive is not None and project.for_sites:
        _confirm_data_files(archive, messenger)
    else:
        messenger.say("the sites get no files, because the analysis is built in")


def _confirm_data_files(archive: ProjectArchive, messenger: Messenger) -> None:
    data_files = find_data_files(archive.names)
    if not data_files:
        return
    messenger.say(
        f"warning: these look like data: {first_names(data_files, 12)}; files listed in "
        ".fedcoreignore stay here"
    )
    if not messenger.confirm("Send them to the sites?"):
        raise JobError("nothing was submitted")


def find_data_files(names: Iterable[str]) -> list[str]:
    """Return the files that look like datasets, which an author may not mean to send."""
    return list(filter(_DATA_FILE.search, names))


@contextmanager
def refusing_project(file: Path) -> Iterator[None]:
    """Raise `JobError` for whatever is wrong with a job file or its project."""
    try:
        yield
    except InvalidJobError as error:
        message = f"{count(len(error.problems), 'problem')} in {file}; nothing was submitted"
        raise JobError(message, problems=error.problems) from None
    except (ProjectError, ValueError, OSError) as error:
        raise JobError(f"{error}; nothing was submitted") from None


def raise_problems(draft: Draft, problems: Iterable[tuple[str, str]]) -> None:
    """Raise `InvalidJobError` if there are problems, each a field of the spec with a message."""
    for field, message in problems:
        draft.add(("spec", *field.split(".")), message)
    if draft.problems:
        raise InvalidJobError(draft.problems)


def _find_job_file(path: Path) -> Path:
    file = path / JOB if path.is_dir() else path
    if file.is_file() and not is_flower_app(file):
        return file
    if is_flower_app(file.parent / PYPROJECT):
        raise JobError(
            "a Flower app needs a job file to run elsewhere; save the output of `fedcore validate "
            f"{path} --set spec.workers.replicas=NODES --resolved` as {file.parent / JOB}"
        )
    raise JobError(
        f"{file} does not exist; name a folder with a job.yaml, which `fedcore init` creates, or "
        "a job file"
    )


def _list_files(spec: Spec, folder: Path, job_file: str, *, for_cluster: bool) -> list[Path]:
    # Without the job file, a change of `rounds` keeps the archive's digest, so it can be applied to
    # a running job.
    left_out = [job_file, JOB, STUDY_FILE]
    if not for_cluster:
        # A built-in analysis has no code, and the folder may be full of tables.
        if spec.task.worker_entrypoint.startswith(ANALYSES) and not has_custom_strategy(spec):
            return []
        # A hub copies the start weights apart from the archive, so they may be of any size.
        left_out.append(spec.task.initial_weights or JOB)
    left_out_paths = {(folder / name).resolve() for name in left_out}
    return [path for path in project_files(folder) if path.resolve() not in left_out_paths]


def _pin_start_weights(project: PreparedProject, folder: Path) -> None:
    """Add the digest of the start weights to the job, so that the sites approve this very file."""
    task = project.spec.task
    if task.initial_weights is None or task.initial_weights_sha256 is not None:
        return
    # An absolute path may name a file that only the coordinator has.
    if not posixpath.isabs(task.initial_weights):
        digest = hash_file(folder / task.initial_weights)
        project.draft.data["spec"]["task"]["initialWeightsSha256"] = digest


# -- sites -----------------------------------------------------------------------------------------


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


def _add_study(draft: Draft, folder: Path) -> None:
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
    elif not sites:
        sites = sorted(set(terms.get("sites", members)) - set(validation_sites))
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
    shipped: Sequence[str] = ()
    if project.archive is not None and project.for_sites:
        from fedcore.federation.site.job_code import check_reviewable  # slow to import

        check_reviewable(project.archive.data)
        shipped = project.archive.names
    source = find_source(entrypoint)
    if source == "built-in":
        # The extra `tables` may be installed only on the cluster.
        if not (find_spec("formulaic") and find_spec("polars")):
            return
        context = Context(0, spec.clients, spec.seed, spec.task_parameters, None)
        mistake = check_entrypoint(entrypoint, context=context)
        if mistake is not None:
            raise_problems(project.draft, [("task", mistake.describe(within="task"))])
    else:
        _check_code(entrypoint, folder, shipped)
    if source == "hub" and not shipped:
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
    if has_one_worker_per_site and has_numbered_tables and entrypoint.startswith(ANALYSES):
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


# -- files -----------------------------------------------------------------------------------------


def _source_file(entrypoint: str) -> str:
    """Return the relative path of an entrypoint's module or script."""
    module, colon, _ = entrypoint.partition(":")
    if colon:
        return f"{module.replace('.', '/')}.py"
    return posixpath.normpath(module)


def _check_code(entrypoint: str, folder: Path, shipped: Sequence[str]) -> None:
    """Raise `ProjectError` for the mistakes that show without running the task."""
    source = _source_file(entrypoint)
    attribute = entrypoint.partition(":")[2]
    for name in dict.fromkeys([source, *hash_code(entrypoint, folder)]):
        is_source_file = name.endswith(".py") and (folder / name).is_file()
        # The sites have their own installation of FedCore.
        if not is_source_file or name.startswith("fedcore/"):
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


def _check_named_files(spec: Spec, folder: Path, archive: ProjectArchive) -> None:
    """Raise `ProjectError` if the job names a file of the folder that is not in the archive."""
    sources = {"task": _source_file(spec.task.worker_entrypoint)}
    if spec.strategy is not None:
        sources["strategy"] = _source_file(spec.strategy.entrypoint)
    # Code that is not in the folder may be in the image.
    needed = {field: name for field, name in sources.items() if (folder / name).exists()}
    weights = spec.task.initial_weights
    if weights is not None and not posixpath.isabs(weights):
        needed["task.initialWeights"] = posixpath.normpath(weights)

    for field, name in needed.items():
        if name in archive.names:
            continue
        if not (folder / name).exists():
            cause = f"does not exist in {folder}"
        elif name in archive.secrets:
            cause = "looks like credentials"
        else:
            cause = "is ignored or outside the project; see .fedcoreignore"
        raise ProjectError(f"spec.{field} needs {name}, which {cause}")
