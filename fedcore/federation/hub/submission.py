"""Give a job its sites, and find its mistakes before any site is asked.

``fedcore submit`` and ``kubectl fedjob submit`` share this.
"""

from __future__ import annotations

import ast
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.shipping.errors import ProjectError
from fedcore.spec.loading import InvalidJobError, check_draft
from fedcore.tasks.code_digest import hash_code
from fedcore.tasks.job_disclosure_level import ANALYSES
from fedcore.tasks.project_lookup import has_entrypoint

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from fedcore.spec import FederatedJob, Spec
    from fedcore.spec.loading import Draft

_DATA_SUFFIXES = (
    ".csv",
    ".tsv",
    ".parquet",
    ".feather",
    ".xlsx",
    ".jsonl",
    ".npy",
    ".npz",
    ".h5",
    ".pkl",
    ".sqlite",
    ".db",
    ".dcm",
    ".nii",
)


def assign_sites(
    draft: Draft,
    known: Collection[str],
    sites: Sequence[str] = (),
    validation_sites: Sequence[str] = (),
) -> None:
    """Replace a draft's workers by one for each site, unless it lists its sites already.

    `check_draft` reports any problems.

    Parameters
    ----------
    draft : Draft
    known : collection of str
        All sites of the federation.
    sites : sequence of str
        The sites that train. By default, all that do not validate.
    validation_sites : sequence of str
        The sites that only evaluate.
    """
    spec = draft.data.get("spec") if isinstance(draft.data, dict) else None
    if not isinstance(spec, dict) or not isinstance(
        workers := spec.setdefault("workers", {}), dict
    ):
        return
    where = ("spec", "workers", "sites")
    if workers.get("sites"):
        if sites or validation_sites:
            draft.add(
                where,
                (
                    "the job already lists its sites; remove them, or leave out --sites and "
                    "--validation-sites"
                ),
            )
        return
    # The job only evaluates.
    if workers.get("evaluators") and workers["evaluators"] == workers.get("replicas"):
        names = validation_sites = [*sites, *validation_sites] or sorted(known)
    else:
        names = [*(sites or sorted(set(known) - set(validation_sites))), *validation_sites]
    if unknown := [name for name in names if name not in known]:
        draft.add(
            where,
            (
                f"{', '.join(unknown)} has not joined the federation; its sites are "
                f"{', '.join(sorted(known)) or 'none'}"
            ),
        )
    if workers.get("evaluators") and not validation_sites:
        draft.add(
            ("spec", "workers", "evaluators"),
            "name the sites that only evaluate with --validation-sites, or set this to 0",
        )
    for field, value in {"replicas": len(names), "evaluators": len(validation_sites)}.items():
        if (
            draft.location(("spec", "workers", field)).override == f"spec.workers.{field}"
            and workers.get(field) != value
        ):
            draft.add(
                ("spec", "workers", field),
                "each site gets one worker; choose them with --sites and --validation-sites",
            )
        workers[field] = value
    workers["sites"] = [{"name": name, "indexes": str(index)} for index, name in enumerate(names)]


def has_task(spec: Spec, names: Collection[str]) -> bool:
    """Return whether the task's code is among these files, which are relative paths.

    If not, it is built in or installed.
    """
    return has_entrypoint(names, spec.task.worker_entrypoint)


def find_data_files(names: Iterable[str]) -> list[str]:
    """Return the files that look like datasets, which an author may not mean to send."""
    return [name for name in names if name.lower().removesuffix(".gz").endswith(_DATA_SUFFIXES)]


def check_for_sites(draft: Draft, shipped: Collection[str]) -> FederatedJob:
    """Validate a job that will be offered to sites, without importing its code.

    ``shipped`` names the files that they get, if any.

    Raises
    ------
    InvalidJobError
        The job is invalid, or every site would refuse it.
    """
    job = check_draft(draft)
    for field, message in _find_problems(job.spec, shipped):
        draft.add(("spec", *field.split(".")), message)
    if draft.problems:
        raise InvalidJobError(draft.problems)
    return job


def check_code(entrypoint: str, folder: Path, shipped: Sequence[str]) -> None:
    """Raise `ProjectError` for the mistakes that show without running the task."""
    module, _, attribute = entrypoint.partition(":")
    source = f"{module.replace('.', '/')}.py" if attribute else Path(module).as_posix()
    for name in dict.fromkeys([source, *hash_code(entrypoint, folder)]):
        if not name.endswith(".py") or not (folder / name).is_file() or name.startswith("fedcore/"):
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
        if (
            name == source
            and attribute
            and not re.search(rf"\b{attribute.partition('.')[0]}\b|import \*|__getattr__", code)
        ):
            raise ProjectError(f"{name} has no {attribute}; correct spec.task.entrypoint")


def _find_problems(spec: Spec, shipped: Collection[str]) -> Iterator[tuple[str, str]]:
    if spec.study is None or not spec.study.purpose.strip():
        yield (
            "study.purpose",
            "missing; tell the data stewards in a sentence or two why you need their data",
        )
    if spec.study is None or not spec.study.contact.strip():
        yield "study.contact", "missing; tell the data stewards whom they can ask, and how"
    has_one_table = (
        all(len(site.slots) == 1 for site in spec.workers.sites) and not spec.workers.own_slots
    )
    if (
        has_one_table
        and spec.task.worker_entrypoint.startswith(ANALYSES)
        and "{index}" in spec.task.parameters.get("table", "")
    ):
        yield (
            "task.parameters.table",
            (
                "this names the example tables of a local run; remove it, since each site names "
                "its own table"
            ),
        )
    if spec.aggregation.max_norm is not None and spec.masking is not None:
        refusal = "sites refuse this with secure aggregation, since a rejection reveals something"
        yield "aggregation.maxNorm", f"{refusal}; use spec.aggregation.clipNorm"
    if (
        ":" in (entrypoint := spec.task.worker_entrypoint)
        and (top := re.split("[.:]", entrypoint)[0]) in sys.stdlib_module_names
    ):
        yield "task.entrypoint", f"{top} is a module of Python's standard library; rename yours"
    if shipped and spec.workers.code.may_differ:
        yield (
            "workers.code.mayDiffer",
            (
                "applies only to installed code; remove it, since all sites run exactly the "
                "submitted files"
            ),
        )
