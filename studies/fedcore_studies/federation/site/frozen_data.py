"""Frozen copies of a site's tables, and the sets of people that jobs have used.

A copy keeps the file names and the format of its source, so that scripts can read it as before.
With a codebook, it has the study's variables and the eligible rows.
Each person's id is replaced by a pseudonym, which is the same in all of the site's copies.
The site's private folder has:

- ``frozen/VERSION/data``: the tables and their format files, which jobs get
- ``frozen/VERSION/ids``: the keyed id of each row, as uint64
- ``frozen/VERSION/format.json``: the number of the copy's format
- ``mappings/STUDY.yaml``: how the table provides a study's variables
- ``people/DATASET/ID``: the sorted ids of a set of people, which are never deleted
"""

from __future__ import annotations

import hashlib
import io
import secrets
import shutil
import time
from collections import Counter, defaultdict
from pathlib import Path  # noqa: TC003 - pydantic reads the annotations at run time
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from pydantic import BaseModel

from fedcore._util.files.secret import lasting_secret
from fedcore._util.files.sync import copy_atomically, sync_directory, write_atomically
from fedcore.protocol.format_number import write_format
from fedcore.spec.sections.codebook import Codebook  # noqa: TC001 - as above
from fedcore_studies.analyses.cohort.files import ACCOUNT_FILE, mapping_file, typed_file
from fedcore_studies.analyses.tables.categories import as_text
from fedcore_studies.analyses.tables.reading import SUFFIXES, read_cells, read_table, table_files
from fedcore_studies.analyses.tables.table_format import TableFormat, find_format_file, read_format
from fedcore_studies.federation.site.frozen_format_3 import COPY_FORMAT, upgrade_copy
from fedcore_studies.federation.study_terms import ANALYSIS_NAMES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    import polars as pl
    from numpy.typing import NDArray

    from fedcore_studies.analyses.cohort.building import StudyCohort
    from fedcore_studies.federation.site.policy_datasets import SiteDataset

_ID = np.dtype("<u8")
_PSEUDONYM_BITS = 53
"""A script may read a pseudonym as a float64, which holds this many bits exactly."""


class FrozenCopy(BaseModel):
    """A copy of a dataset that never changes."""

    version: str
    """A date and a random suffix, which the organizer may see."""
    path: Path
    """What a task gets in place of the dataset's path."""
    folder: Path
    """Contains ``path`` and the format files, and can be copied elsewhere."""
    codebook: Codebook | None
    """None if it has all rows, and all columns that the dataset offers."""
    at: float
    person: str | None = None
    source_stamp: str = ""


class PeopleSet(BaseModel):
    """The people that a job uses."""

    id: str
    near: dict[str, int]
    """The other stored sets that differ by fewer than ``minCount`` people, with that number."""


class DataChanges(NamedTuple):
    """Numbers of people. Without a person column, a changed row counts as removed and added."""

    added: int
    removed: int
    changed: int


class DataVault:
    """Keeps the copies and the sets of people. Only one thread at a time may change them."""

    def __init__(self, private_folder: Path) -> None:
        self.folder = private_folder.absolute()
        self._copies = self.folder / "frozen"
        self.mappings = self.folder / "mappings"

    def upgrade_copies(self) -> None:
        """Give all complete copies the newest format. Raises OSError."""
        for ids in self._copies.glob("*/ids"):
            upgrade_copy(ids.parent)

    def find_mapping(self, study_id: str, dataset: SiteDataset) -> Path:
        """Return the file with a study's mapping, or until it has one, that beside the table."""
        file = self.mappings / f"{study_id}.yaml"
        return file if file.exists() or dataset.path is None else mapping_file(dataset.path)

    def build_cohort(self, study_id: str, dataset: SiteDataset, codebook: Codebook) -> StudyCohort:
        """Return a study's cohort in the source as it is now, or raise ValueError."""
        from fedcore_studies.analyses.cohort.loading import (  # needs polars
            read_cohort,
            read_mapping,
        )

        if dataset.path is None:
            raise ValueError("the dataset has no path")
        if dataset.person in codebook.entries:
            raise ValueError(f"{dataset.person} identifies a person, so it cannot be a variable")
        mapping = read_mapping(self.find_mapping(study_id, dataset))
        return read_cohort(dataset.path, codebook, mapping, dataset.person, dataset.columns)

    def freeze(
        self, study_id: str, dataset: SiteDataset, codebook: Codebook | None
    ) -> FrozenCopy | None:
        """Make a durable copy for a study. Return None if there is no table and no column rule.

        Raise ValueError, with a message for the steward, if it cannot be read or copied. Its
        cause may be a `MismatchError`.
        """
        version = f"{time.strftime('%Y-%m-%d')}-{secrets.token_hex(6)}"
        try:
            return self._freeze(study_id, dataset, codebook, self._copies / version)
        except (OSError, ValueError, ImportError) as error:
            shutil.rmtree(self._copies / version, ignore_errors=True)
            raise ValueError(f"the dataset cannot be copied: {error}") from error

    def _freeze(
        self, study_id: str, dataset: SiteDataset, codebook: Codebook | None, root: Path
    ) -> FrozenCopy | None:
        """Write the copy into ``root``, and check that its source has not changed meanwhile."""
        source = dataset.path
        if source is None or not (codebook or _find_tables(source)):
            # Without a copy, jobs read the source itself.
            if dataset.has_column_rules:
                raise _unenforceable_rules(source)
            return None
        stamp = self._stamp(study_id, dataset)
        key = self._key()
        folder = root / "data"
        folder.mkdir(parents=True)

        if codebook is None:
            people = _copy_tables(dataset, key, folder)
        else:
            people = _copy_cohort(
                source, self.build_cohort(study_id, dataset, codebook), key, folder
            )
        write_atomically(root / "ids", (_hash_person(person, key) for person in people))
        write_format(root, COPY_FORMAT)

        if self._stamp(study_id, dataset) != stamp:
            raise ValueError(f"{source} is being changed; try again")
        for directory in (*root.glob("**/"), self._copies, self.folder):
            sync_directory(directory)
        return FrozenCopy(
            version=root.name,
            path=folder if source.is_dir() else folder / source.name,
            folder=folder,
            codebook=codebook,
            at=time.time(),
            person=dataset.person,
            source_stamp=stamp,
        )

    def identify(
        self,
        name: str,
        dataset: SiteDataset,
        copy: FrozenCopy,
        entrypoint: str,
        parameters: Mapping[str, str],
    ) -> PeopleSet:
        """Store the set of people that a job uses: the cohort, or a built-in analysis's ``subset``.

        Raise ValueError if its subset cannot be evaluated, and OSError if the disk fails.
        """
        # 1. Turn the rows into people.
        ids = np.fromfile(self._copies / copy.version / "ids", _ID)
        # The parameters of other code mean nothing to the site.
        if entrypoint in ANALYSIS_NAMES and parameters.get("subset"):
            ids = ids[_subset_rows(copy, parameters["subset"])]
        ids.sort()
        # Without a person column, equal rows have the same id but are different people. Adding
        # 0, 1, 2, ... to the repeats of an id keeps them apart.
        if copy.person is None:
            earlier_duplicates = np.arange(len(ids)) - np.searchsorted(ids, ids)
            ids += earlier_duplicates.astype(_ID)
        people = np.unique(ids)

        # 2. Store the set.
        content = people.tobytes()
        digest = hashlib.blake2b(f"{name}\0".encode() + content, key=self._key(), digest_size=16)
        folder = self.folder / "people" / name
        file = folder / digest.hexdigest()
        if not file.exists():
            folder.mkdir(parents=True, exist_ok=True)
            write_atomically(file, content)
            for directory in folder, folder.parent, self.folder:
                sync_directory(directory)

        # 3. Compare it with the others. Only one of nearly the same size can be near.
        near = {}
        for other in folder.glob("[!.]*"):
            size = other.stat().st_size // _ID.itemsize
            if abs(size - len(people)) < dataset.rules.min_count:
                difference = len(np.setxor1d(people, np.fromfile(other, _ID), assume_unique=True))
                if 0 < difference < dataset.rules.min_count:
                    near[other.name] = difference
        return PeopleSet(id=file.name, near=near)

    def has_changed(self, study_id: str, dataset: SiteDataset, copy: FrozenCopy) -> bool:
        """Return whether the source or the mapping has been touched since the copy, or is gone."""
        try:
            return self._stamp(study_id, dataset) != copy.source_stamp
        except OSError:
            return True

    def compare(
        self, study_id: str, dataset: SiteDataset, copy: FrozenCopy, codebook: Codebook | None
    ) -> DataChanges:
        """Compare a copy with the one that a codebook would give now, in the columns of both.

        Raise ValueError if one is unreadable.
        """
        try:
            before = _read_copy(copy)
            if codebook is None:
                files = _find_tables(dataset.path).values()
                after = [_read_offered(file, dataset) for file in files]
            else:
                after = [_with_ids(self.build_cohort(study_id, dataset, codebook))]
        except OSError as error:
            raise ValueError(f"the dataset cannot be read: {error}") from error
        columns = {name for table in before for name in table.columns}
        columns &= {name for table in after for name in table.columns}

        # The copy has pseudonyms, so the source needs them too.
        after = [_pseudonymize(table, dataset.person, self._key()) for table in after]
        old = _rows_by_person(before, columns, copy.person)
        new = _rows_by_person(after, columns, dataset.person)
        if dataset.person is None:
            added_rows = new[None] - old[None]
            removed_rows = old[None] - new[None]
            return DataChanges(added_rows.total(), removed_rows.total(), changed=0)
        common = old.keys() & new.keys()
        changed = sum(old[person] != new[person] for person in common)
        return DataChanges(len(new) - len(common), len(old) - len(common), changed)

    def prune(self, keep: Collection[FrozenCopy]) -> None:
        """Delete all other copies, including unfinished ones."""
        versions = {copy.version for copy in keep}
        for folder in self._copies.glob("*"):
            if folder.name not in versions:
                shutil.rmtree(folder)

    def _stamp(self, study_id: str, dataset: SiteDataset) -> str:
        """Return a checksum of the names, sizes and times of all that a copy is made from."""
        files = {self.find_mapping(study_id, dataset)}
        if dataset.path is not None:
            files |= {dataset.path, find_format_file(dataset.path), *dataset.path.rglob("*")}
        digest = hashlib.sha256(repr((dataset.person, dataset.columns)).encode())
        for file in sorted(files):
            if file.is_file():
                status = file.stat()
                digest.update(repr((file, status.st_size, status.st_ctime_ns)).encode())
        return digest.hexdigest()

    def _key(self) -> bytes:
        return lasting_secret(self.folder / "people.secret")


def check_column_rules(dataset: SiteDataset) -> None:
    """Raise ValueError if a dataset sets ``person`` or ``columns``, but is not made of tables.

    Only a copy enforces these rules, and only tables can be copied.
    """
    if dataset.has_column_rules and not _find_tables(dataset.path):
        raise _unenforceable_rules(dataset.path)


def _unenforceable_rules(path: Path | None) -> ValueError:
    if path is None:
        problem = "the dataset has no path; set one"
    elif not path.is_dir():
        problem = f"{path} is not a table; export it as .csv or .parquet, or declare its format"
    elif others := [file for file in _list_files(path) if file.suffix.lower() not in SUFFIXES]:
        problem = f"{others[0]} is not a .csv or .parquet file; move it out of the folder"
    else:
        problem = f"{path} has no table; add one"
    return ValueError(
        f"the rules person and columns cannot be enforced: {problem}. Without these rules, "
        "approved code can read the whole dataset"
    )


def _find_tables(path: Path | None) -> dict[str, Path]:
    """Return a dataset's tables by their relative paths, or none if it has anything else."""
    if path is None:
        return {}
    if not path.resolve(strict=True).is_dir():
        is_table = path.suffix.lower() in {*SUFFIXES, ".tsv"} or find_format_file(path).exists()
        return {path.name: path} if is_table else {}
    tables = {}
    for file in _list_files(path):
        if file.suffix.lower() not in SUFFIXES:
            return {}
        tables[str(file.relative_to(path))] = file
    return tables


def _list_files(folder: Path) -> Iterator[Path]:
    """Yield the files and links below a folder, apart from formats and mappings."""
    for entry in folder.rglob("*"):
        is_subfolder = entry.is_dir() and not entry.is_symlink()
        is_settings = entry.name.endswith(("format.yaml", "format.yml", "mapping.yaml"))
        if not is_subfolder and not is_settings:
            yield entry


def _read_offered(file: Path, dataset: SiteDataset) -> pl.DataFrame:
    """Read ``person``, and the columns that the dataset offers."""
    table = read_table(file, person=dataset.person, usecols=dataset.columns)
    if dataset.person and dataset.person not in table.columns:
        raise ValueError(f"{file} has no column {dataset.person}")
    if not table.columns:
        raise ValueError(f"{file} has none of the offered columns")
    return table


def _hash_person(person: str | None, key: bytes) -> bytes:
    return hashlib.blake2b(repr(person).encode(), key=key, digest_size=_ID.itemsize).digest()


def _pseudonymize(table: pl.DataFrame, column: str | None, key: bytes) -> pl.DataFrame:
    """Replace each id by its keyed hash, as an integer. A missing id stays missing."""
    import polars as pl

    if column is None:
        return table
    pseudonyms = [
        None if person is None else int.from_bytes(_hash_person(person, key)) % 2**_PSEUDONYM_BITS
        for person in as_text(table[column])
    ]
    return table.with_columns(pl.Series(column, pseudonyms, pl.Int64))


def _with_ids(cohort: StudyCohort) -> pl.DataFrame:
    return cohort.table if cohort.ids is None else cohort.table.hstack([cohort.ids])


def _copy_cohort(source: Path, cohort: StudyCohort, key: bytes, folder: Path) -> list[str]:
    """Write each row of a cohort to a file named like its source.

    Return who each row is: the person's id, or without ids, the text of the row in the source.
    """
    person = None if cohort.ids is None else cohort.ids.name
    table = _pseudonymize(_with_ids(cohort), person, key)
    write_atomically(folder / ACCOUNT_FILE, cohort.account.model_dump_json())

    people: list[str] = []
    first_row = 0
    for file in table_files(source):
        # `source_rows` numbers the rows of all files consecutively.
        cells = read_cells(file)
        positions = cohort.source_rows - first_row
        first_row += cells.height
        is_in_file = (positions >= 0) & (positions < cells.height)
        if cohort.ids is None:
            people += _row_texts(cells[positions[is_in_file]])
        else:
            people += cohort.ids.filter(is_in_file).to_list()
        _write_cohort_file(table.filter(is_in_file), folder / file.name)
    return people


def _write_cohort_file(table: pl.DataFrame, target: Path) -> None:
    """Write rows of a cohort, their format file, and a Parquet file that keeps their types.

    Only the kind of file follows the source, so that one script reads every site's copy.
    """
    import polars as pl

    texts = [column.name for column in table if column.dtype in (pl.String, pl.Enum)]
    declared = TableFormat(text=tuple(texts), decimal=".", default_missing=False)
    _write_parquet(table, typed_file(target))
    if target.suffix.lower() == ".parquet":
        _write_parquet(table, target)
    else:
        separator = "\t" if target.suffix.lower() == ".tsv" else ","
        write_atomically(target, table.write_csv(separator=separator))
        declared = declared.model_copy(update={"separator": separator, "header": True})
    _write_format(declared, target)


def _copy_tables(dataset: SiteDataset, key: bytes, folder: Path) -> list[str]:
    """Copy the offered columns of all tables, and return the rows' people."""
    person = dataset.person
    people: list[str] = []
    for name, file in _find_tables(dataset.path).items():
        cells = read_cells(file)
        table = _read_offered(file, dataset)
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        pseudonyms = _pseudonymize(table, person, key)[person] if person else None
        _copy_columns(file, cells, table.columns, pseudonyms, folder / name)
        # Without a person column, the source's whole row stands for the person, so that
        # studies with different columns agree.
        people.extend(as_text(table[person]) if person else _row_texts(cells))
    return people


def _copy_columns(
    source: Path, cells: pl.DataFrame, names: list[str], pseudonyms: pl.Series | None, target: Path
) -> None:
    """Copy the columns ``names`` in the source's own notation, and write a format file for them.

    ``cells`` is the whole source, and ``pseudonyms`` replaces its person column.
    """
    from fedcore_studies.analyses.tables.delimited import read_delimited  # needs polars

    declared = read_format(source, {})
    # A format must not name a column that its table lacks.
    missing_in = {name: codes for name, codes in declared.missing_in.items() if name in names}
    changes: dict[str, object] = {
        "text": tuple(set(declared.text) & set(names)),
        "numbers": tuple(set(declared.numbers) & set(names)),
        "dates": {name: form for name, form in declared.dates.items() if name in names},
        "missing_in": missing_in,
    }
    if names == cells.columns and pseudonyms is None:
        copy_atomically(source, target)
    elif source.suffix.lower() == ".parquet":
        if pseudonyms is not None:
            cells = cells.with_columns(pseudonyms)
            # A missing id is now null, and its code may not fit a column of integers.
            missing_in.pop(pseudonyms.name, None)
        _write_parquet(cells[names], target)
    else:
        texts, separator = read_delimited(source, declared)
        if pseudonyms is not None:
            # A missing id keeps the code with which the source marks it.
            texts = texts.with_columns(as_text(pseudonyms).fill_null(texts[pseudonyms.name]))
        text = texts[names].write_csv(separator=separator)
        write_atomically(target, text.encode(declared.encoding or "utf-8"))
        changes |= {"header": True, "columns": (), "separator": separator}
        changes |= {"skip_lines": None, "footer_lines": 0}  # the copy has nothing but records
    _write_format(declared.model_copy(update=changes), target)


def _write_parquet(table: pl.DataFrame, target: Path) -> None:
    buffer = io.BytesIO()
    table.write_parquet(buffer)
    write_atomically(target, buffer.getbuffer())


def _write_format(declared: TableFormat, target: Path) -> None:
    settings = declared.model_dump_json(by_alias=True, exclude_defaults=True)
    write_atomically(target.with_name(f"{target.name}.format.yaml"), settings)


def _row_texts(table: pl.DataFrame) -> Iterator[str]:
    """Return a text for each row, whatever the order of the columns, and the same for 7 and 7.0."""
    columns = [table[name] for name in sorted(table.columns)]
    values = [as_text(column) if column.dtype.is_numeric() else column for column in columns]
    return map(repr, zip(*(column.to_list() for column in values), strict=True))


def _read_copy(copy: FrozenCopy) -> list[pl.DataFrame]:
    from fedcore_studies.analyses.cohort.loading import read_frozen_cohort  # needs polars

    if copy.codebook is None:
        return [read_table(file, person=copy.person) for file in _find_tables(copy.path).values()]
    return [_with_ids(read_frozen_cohort(copy.path, copy.codebook, copy.person))]


def _rows_by_person(
    tables: list[pl.DataFrame], columns: set[str], person_column: str | None
) -> dict[str | None, Counter[str]]:
    """Count each person's rows by their text in ``columns``.

    Without a person column, all rows are under None. Without any of the columns, a text is empty.
    """
    rows: dict[str | None, Counter[str]] = defaultdict(Counter)
    for table in tables:
        people = as_text(table[person_column]) if person_column else [None] * table.height
        texts = _row_texts(table[list(columns.intersection(table.columns))])
        for person in people:
            rows[person][next(texts, "")] += 1
    return rows


def _subset_rows(copy: FrozenCopy, text: str) -> NDArray[np.bool_]:
    """Return in which rows of a cohort a condition is true."""
    # Slow to import, and many sites have no tables.
    from fedcore_studies.analyses.expressions.evaluation import evaluate_condition
    from fedcore_studies.analyses.expressions.parser import parse_expression

    [table] = _read_copy(copy)
    return evaluate_condition(parse_expression(text), table).to_numpy()
