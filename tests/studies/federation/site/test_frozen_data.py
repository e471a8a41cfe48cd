"""Frozen copies and sets of people, against plain Python on random tables."""

import csv
import random
import re
import shutil
from collections import Counter

import polars as pl
import pytest
from polars.testing import assert_frame_equal

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.sections.codebook import Codebook
from fedcore_studies.analyses import read_table
from fedcore_studies.analyses.cohort.loading import read_frozen_cohort
from fedcore_studies.federation.site.frozen_data import DataVault, FrozenCopy
from fedcore_studies.federation.site.policy_datasets import SiteDataset

pytestmark = pytest.mark.integration

REGRESSION = BUILT_IN_ANALYSES["regression"].task
NAMES = ["id", "age", "dose", "day", "note"]
FORMAT = 'missingIn: {age: [-9]}\ndecimal: ","\ndates: {day: "%d.%m.%Y"}\ntext: [note]\n'
LAYOUTS = ["semicolons", "tabs", "no header", "parquet", "folder"]


@pytest.fixture
def vault(tmp_path):
    return DataVault(tmp_path / "private")


def codebook_of(names, person=None, **more):
    types = {"day": "date", "note": "text"}
    variables = {name: {"type": types.get(name, "number")} for name in names}
    return Codebook(variables=variables, rows_per_person="many" if person else "one", **more)


def draw_rows(draw, count):
    rows = [
        (
            draw.choice(["7", "007", "3.1", "3.10", *"abcdefghijklmnop"]),
            str(draw.choice([-9, *range(40, 50)])),
            draw.choice(["1,5", "2", "NA", ""]),
            draw.choice(["01.02.2020", "13.01.2021"]),
            draw.choice(['a "b"; c', "Größe", "two\nlines", "01", ""]),
        )
        for _ in range(count)
    ]
    return rows + draw.choices(rows, k=count // 3)


def export(tmp_path, rows, layout="semicolons", **rules):
    folder = tmp_path / "export"
    folder.mkdir(exist_ok=True)
    path = folder / "site-0.csv"
    settings = FORMAT
    parts = [[NAMES, *rows]]
    if layout == "parquet":
        path = path.with_suffix(".parquet")
        pl.DataFrame(rows, NAMES, orient="row").write_parquet(path)
        settings += "numbers: [age, dose]"
        parts = []
    elif layout == "no header":
        settings += f"columns: {NAMES}"
        parts = [rows]
    elif layout == "folder":
        path = folder
        parts = [[NAMES, *rows[:-2]], [NAMES, *rows[-2:]]]
    if parts:
        settings += "\nencoding: cp1252"
    for index, part in enumerate(parts):
        with (folder / f"site-{index}.csv").open("w", encoding="cp1252") as file:
            csv.writer(file, delimiter="\t" if layout == "tabs" else ";").writerows(part)
    (folder / "format.yaml").write_text(settings)
    return SiteDataset(path=path, **rules)


@pytest.mark.parametrize("person", ["id", None])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_copy_reads_like_its_source_wherever_it_lies(vault, tmp_path, layout, person):
    rows = [*draw_rows(random.Random(layout), 30), ("x", "", "", "", ""), ("", "40", "", "", "")]
    for columns in tuple(NAMES[1:]), ("dose",), ("note", "age", "day", "absent"):
        dataset = export(tmp_path, rows, layout, person=person, columns=columns)
        copy = FrozenCopy.model_validate_json(
            vault.freeze("heart", dataset, None).model_dump_json()
        )
        moved = shutil.copytree(copy.folder, tmp_path / copy.version)
        copied = read_table(moved / copy.path.relative_to(copy.folder), person=person)
        source = read_table(dataset.path, person=person, usecols=columns)
        assert_frame_equal(copied.drop(person or []), source.drop(person or []))
        assert vault.compare("heart", dataset, copy, None) == (0, 0, 0)
        if person:
            pairs = set(zip(source[person], copied[person].cast(str), strict=True))
            assert len(pairs) == source[person].n_unique() == copied[person].n_unique()
            assert all(real != shown or real is None for real, shown in pairs)
            assert copied[person].null_count() == source[person].null_count()


def test_a_pseudonym_survives_a_refresh_and_differs_between_sites(vault, tmp_path):
    def last_pseudonym(site_vault, rows):
        (tmp_path / "a.csv").write_text(f"id,age\n{rows}")
        copy = site_vault.freeze("heart", SiteDataset(path=tmp_path / "a.csv", person="id"), None)
        return pl.read_csv(copy.path)["id"][-1]

    first = last_pseudonym(vault, "7,60\n")
    assert last_pseudonym(vault, "3,40\n7,61\n") == float(first)
    assert last_pseudonym(DataVault(tmp_path / "other"), "7,60\n") != first


@pytest.mark.parametrize("person", ["id", None])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_sets_are_near_exactly_if_few_people_differ(vault, tmp_path, layout, person):
    draw = random.Random(f"{layout} {person}")
    rows = draw_rows(draw, 24)
    stored = {}
    for columns in ("age",), ("age", "dose"), ("note", "age"):
        rows = draw.sample([*rows[1:], draw.choice(rows)], len(rows))
        dataset = export(tmp_path, rows, layout, person=person, min_count=4)
        copy = vault.freeze("heart", dataset, codebook_of([*columns, "day"], person))
        vault.prune([copy])
        for limit in None, *draw.sample(range(42, 51), 4):
            chosen = [row for row in rows if limit is None or 0 < int(row[1]) < limit]
            people = Counter({row[0] for row in chosen} if person else chosen)
            parameters = {"subset": f"age < {limit}"} if limit else {}
            result = vault.identify("stays", dataset, copy, REGRESSION, parameters)
            stored.setdefault(result.id, people)
            gaps = {key: ((old - people) + (people - old)).total() for key, old in stored.items()}
            assert [key for key, gap in gaps.items() if gap == 0] == [result.id]
            assert result.near == {key: gap for key, gap in gaps.items() if 0 < gap < 4}


@pytest.mark.parametrize("person", ["id", None])
@pytest.mark.parametrize("seed", range(4))
def test_changes_are_counted_in_the_columns_of_the_copy(vault, tmp_path, seed, person):
    draw = random.Random(seed)
    old = draw_rows(draw, 15)
    new = [(*row[:4], "another note") for row in draw.sample(old, 15)] + draw_rows(draw, 4)
    dataset = export(tmp_path, old, person=person, columns=("age",))
    copy = vault.freeze("heart", dataset, None)
    assert (
        vault.has_changed("heart", dataset, copy),
        vault.compare("heart", dataset, copy, None),
    ) == (False, (0, 0, 0))
    export(tmp_path, new)

    def ages(rows, who=None):
        return Counter(row[1] for row in rows if who in {None, row[0]})

    expected = ((ages(new) - ages(old)).total(), (ages(old) - ages(new)).total(), 0)
    if person:
        before = {row[0] for row in old}
        after = {row[0] for row in new}
        changed = sum(ages(old, who) != ages(new, who) for who in before & after)
        expected = (len(after - before), len(before - after), changed)
    assert (
        vault.has_changed("heart", dataset, copy),
        vault.compare("heart", dataset, copy, None),
    ) == (True, expected)
    assert read_table(copy.path, person=person).height == len(old)


def test_a_script_gets_the_cells_as_written_and_only_offered_columns(vault, tmp_path):
    (tmp_path / "a.csv").write_text("id,name,dose\n007,x,1.50\n7,y,NA\n")
    dataset = SiteDataset(path=tmp_path / "a.csv", person="id", columns=("dose",))
    copy = vault.freeze("heart", dataset, None)
    assert re.fullmatch(r"id,dose\n\d{4,},1.50\n\d{4,},NA\n", copy.path.read_text())
    vault.prune([])
    assert not copy.folder.parent.exists()


def test_only_a_built_in_analysis_selects_a_subset(vault, tmp_path):
    dataset = export(tmp_path, draw_rows(random.Random(0), 30), "folder")
    copy = vault.freeze("heart", dataset, codebook_of(["age"]))

    def identify(entrypoint=REGRESSION, name="stays", **parameters):
        return vault.identify(name, dataset, copy, entrypoint, parameters)

    cohort = identify().id
    assert identify(subset="age > 45").id != cohort
    assert identify("task:task", table="site-0.csv", subset="age > 45").id == cohort
    assert identify(name="other").near == {}
    with pytest.raises(ValueError, match="dose"):
        identify(subset="dose > 1")


def test_other_data_is_not_copied_and_an_unreadable_table_leaves_nothing(vault, tmp_path):
    dataset = export(tmp_path, draw_rows(random.Random(0), 9), "folder")
    (dataset.path / "site-1.csv").write_text("id;age\n1\n")
    for path, problem in (dataset.path, "numbers of fields"), (tmp_path / "gone", "No such file"):
        with pytest.raises(ValueError, match=problem):
            vault.freeze("heart", SiteDataset(path=path), None)
    assert not list(tmp_path.glob("private/frozen/*"))
    (dataset.path / "scan.png").touch()
    for path in dataset.path, dataset.path.with_name("arrays.npz"):
        path.touch()
        assert vault.freeze("heart", SiteDataset(path=path), None) is None


@pytest.mark.parametrize("layout", LAYOUTS)
def test_scripts_and_analyses_read_the_same_exact_cohort(vault, tmp_path, layout):
    rows = draw_rows(random.Random(1), 30)
    dataset = export(tmp_path, rows, layout, person="id")
    vault.find_mapping("heart", dataset).write_text("years: {column: age, times: 2}")
    derived = {"share": {"value": "years / 7"}, "old": {"value": "years > 90"}}
    codebook = codebook_of(["years", "day", "note"], "id", derived=derived, include=["years > 84"])
    copy = vault.freeze("heart", dataset, codebook)

    cohort = read_frozen_cohort(copy.path, codebook, "id")
    years = [2 * int(row[1]) for row in rows if int(row[1]) > 42]
    assert cohort.table["years"].to_list() == years
    assert cohort.account.excluded == [len(rows) - len(years)]
    assert read_table(copy.path, person="id")[cohort.table.columns].rows() == cohort.table.rows()
    assert set(cohort.ids).isdisjoint(row[0] for row in rows)
    assert vault.compare("heart", dataset, copy, codebook) == (0, 0, 0)


@pytest.mark.parametrize("rule", [{"person": "id"}, {"columns": ("age",)}], ids=str)
@pytest.mark.parametrize(
    ("path", "other_file", "problem"),
    [
        ("export", "export/README.txt", "README.txt"),
        ("export", "export/old/.DS_Store", ".DS_Store"),
        ("stays.xlsx", "stays.xlsx", "stays.xlsx"),
        ("empty", "empty/format.yaml", "has no table"),
        (None, "stays.csv", "has no path"),
    ],
)
def test_refuses_column_rules_that_it_cannot_enforce(
    vault, tmp_path, rule, path, other_file, problem
):
    export(tmp_path, draw_rows(random.Random(0), 9), "folder")
    (tmp_path / other_file).parent.mkdir(exist_ok=True)
    (tmp_path / other_file).touch()
    dataset = SiteDataset(path=path and tmp_path / path, **rule)
    with pytest.raises(ValueError, match=f"cannot be enforced.*{problem}"):
        vault.freeze("heart", dataset, None)


def test_a_code_for_a_missing_id_need_not_fit_the_pseudonyms(vault, tmp_path):
    pl.DataFrame({"id": ["p1", "unknown"]}).write_parquet(tmp_path / "a.parquet")
    (tmp_path / "format.yaml").write_text("missingIn: {id: [unknown]}")
    copy = vault.freeze("heart", SiteDataset(path=tmp_path / "a.parquet", person="id"), None)
    assert read_table(copy.path)["id"].is_null().to_list() == [False, True]


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252", "utf-16"])
def test_a_copy_of_format_3_is_read_as_it_was_approved(tmp_path, vault, encoding):
    source = tmp_path / "table.csv"
    source.write_text("name,dose\nAnna,1\nBert,2\n")
    old, new = (vault.freeze("study", SiteDataset(path=source), None) for _ in range(2))
    # Format 3 copied such a file as it was, and read all of its rows.
    (old.folder.parent / "format.json").unlink()
    old.path.write_text("name,dose\nJürgen,1\nBert,2\nTotal,3\n", encoding)
    settings = new.path.with_name("table.csv.format.yaml").read_bytes()
    with pytest.raises(ValueError, match=r"encoding|footerLines"):
        read_table(old.path)

    vault.upgrade_copies()

    assert read_table(old.path)["name"].to_list() == ["Jürgen", "Bert", "Total"]
    assert new.path.with_name("table.csv.format.yaml").read_bytes() == settings
