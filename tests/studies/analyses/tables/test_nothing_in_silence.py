"""A reader takes every file and value as declared, or refuses."""

import pytest

from fedcore.spec.sections.codebook import Codebook
from fedcore.tasks.errors import TableError
from fedcore_studies.analyses import read_table
from fedcore_studies.analyses.cohort.loading import read_cohort
from fedcore_studies.analyses.cohort.mapping import MismatchError


def export(file, patients, year=2024):
    file.parent.mkdir(exist_ok=True)
    file.write_text("id,age,year\n" + "".join(f"p{age},{age},{year}\n" for age in patients))


def read_codes(folder, cells, categories):
    (folder / "a.csv").write_text("n,x\n" + "".join(f"7,{cell}\n" for cell in cells))
    codebook = Codebook.model_validate({"variables": {"n": {}, "x": {"categories": categories}}})
    return read_cohort(folder / "a.csv", codebook, {}, None).table["x"].to_list()


def test_an_old_export_beside_the_new_one_is_refused(tmp_path):
    export(tmp_path / "june.csv", range(100))
    export(tmp_path / "january.csv", range(80))
    with pytest.raises(TableError, match=r"january\.csv and june\.csv repeat"):
        read_table(tmp_path)
    export(tmp_path / "january.csv", range(80), year=2025)  # other visits of the same people
    assert len(read_table(tmp_path, person="id", usecols=["age"])) == 180


def test_a_new_file_does_not_lose_the_code_for_missing_values(tmp_path):
    for year in 2024, 2025:
        export(tmp_path / f"{year}.csv", [70, -9], year)
    (tmp_path / "2024.format.yaml").write_text("missing: [-9]")
    with pytest.raises(TableError, match=r"2025\.csv differ in what is missing"):
        read_table(tmp_path)
    (tmp_path / "2024.format.yaml").rename(tmp_path / "format.yaml")
    assert read_table(tmp_path)["age"].mean() == 70


@pytest.mark.parametrize("name", ["b.tsv", "b.XLSX", "b.csv.gz", "2025/b.csv"])
def test_no_table_of_a_folder_is_skipped(tmp_path, name):
    for harmless in "a.csv", "a.mapping.yaml", "README.txt":
        export(tmp_path / harmless, [70])
    assert len(read_table(tmp_path)) == 1
    export(tmp_path / name, [80])
    with pytest.raises(TableError, match=f"{name} would be skipped"):
        read_table(tmp_path)


@pytest.mark.parametrize(
    "codes", ["01 1", "250.00 250.0 250", "1.0 2.0", "1 2 3b", "1E1 10", "NA EU", "TRUE FALSE"]
)
def test_categories_are_read_as_written_without_a_format(tmp_path, codes):
    assert read_codes(tmp_path, codes.split(), codes.split()) == codes.split()


def test_a_code_is_not_taken_for_another_of_the_same_value(tmp_path):
    with pytest.raises(MismatchError, match=r"unknown codes 250\.10"):
        read_codes(tmp_path, ["250.10", "250.1"], ["250.1"])


def test_integer_codes_may_all_be_written_as_floats(tmp_path):
    (tmp_path / "format.yaml").write_text("missing: [-9]")
    assert read_codes(tmp_path, ["1.0", " 2.0", "-9.0", "NA"], ["1", "2"]) == ["1", "2", None, None]


def test_codes_may_have_a_decimal_comma(tmp_path):
    assert read_codes(tmp_path, ['"0,5"', '"1,0"'], ["0.5", "1"]) == ["0.5", "1"]


@pytest.mark.parametrize("codes", ["038.9 38.9", "038,9 38,9", "01E2 100", "+049 49", "042. 42"])
def test_codes_with_leading_zeros_are_not_inferred_to_be_numbers(tmp_path, codes):
    file = tmp_path / "a.csv"
    file.write_text("n;x\n" + "".join(f"7;{code}\n" for code in codes.split()))
    with pytest.raises(TableError, match="leading zeros"):
        read_table(file)
    assert read_table(file, text=["x"])["x"].to_list() == codes.split()
    assert read_table(file, numbers=["x"])["x"].n_unique() == 1


def test_a_code_with_a_leading_zero_is_not_shortened(tmp_path):
    with pytest.raises(MismatchError, match=r"unknown codes 038\.0"):
        read_codes(tmp_path, ["038.0", "038.9"], ["038", "038.9"])


def test_a_code_with_a_leading_zero_is_not_missing_by_value(tmp_path):
    (tmp_path / "format.yaml").write_text("missing: [99.9]")
    with pytest.raises(MismatchError, match=r"unknown codes 099\.9"):
        read_codes(tmp_path, ["099.9", "99.9", "038.9"], ["038.9"])
