"""The tables that stand in for a study's sites on this machine."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.jobs.errors import JobError
from fedcore.tasks.errors import TableError
from fedcore_studies.analyses.cohort.files import mapping_file
from fedcore_studies.analyses.cohort.loading import read_cohort, read_mapping
from fedcore_studies.analyses.errors import DataRuleError

if TYPE_CHECKING:
    from fedcore.spec.sections.codebook import Codebook


def find_tables(data: str | Path | Mapping[str, str | Path]) -> dict[str, Path]:
    """Return each site's file or folder. Those in a folder are named after their sites."""
    if isinstance(data, Mapping):
        return {site: Path(path).absolute() for site, path in data.items()}
    tables: dict[str, Path] = {}
    for path in sorted(Path(data).absolute().glob("[!.]*")):
        if path.suffix == ".yaml":  # a mapping or a format
            continue
        site = path.name.partition(".")[0]
        if site in tables:
            raise JobError(f"{data} has two tables for {site}; remove one")
        tables[site] = path
    return tables


def check_tables(
    tables: Mapping[str, Path], needed: Sequence[str], codebook: Codebook, person: str | None
) -> None:
    """Raise `JobError` with each table that does not fit, and each needed site that has none."""
    problems = [f"data has no table for {site}" for site in needed if site not in tables]
    for site, table in tables.items():
        try:
            read_cohort(table, codebook, read_mapping(mapping_file(table)), person)
        except (DataRuleError, TableError, ValueError, OSError) as error:
            problems.append(f"{site}: {error}")
    if problems:
        raise JobError("\n".join(problems))


def list_inputs(tables: Mapping[str, Path], sites: Sequence[str]) -> dict[str, Path]:
    """Return all files that these sites read, by their paths in a job with ``table: {index}``."""
    files: dict[str, Path] = {}
    for index, site in enumerate(sites):
        table = tables.get(site)
        if table is None or not table.exists():
            raise JobError(f"data has no table for {site}")
        if table.is_dir():
            files |= {f"{index}/{path.relative_to(table)}": path for path in table.rglob("*")}
        else:
            names = [table.name, f"{table.stem}.format.yaml", "format.yaml"]
            files |= {f"{index}/{name}": table.with_name(name) for name in names}
        files[mapping_file(Path(str(index))).name] = mapping_file(table)
    return {name: path for name, path in files.items() if path.is_file()}
