"""Which requirements a project has, and which of them the installed packages satisfy."""

import zipfile
from io import BytesIO

import pytest

from fedcore.shipping.errors import ProjectError
from fedcore.shipping.requirements import missing_requirements, read_requirements
from support.wheels import wheel


def test_requirements_txt_wins_over_pyproject_toml(tmp_path):
    assert read_requirements(tmp_path) == []
    (tmp_path / "pyproject.toml").write_text(
        '[project]\ndependencies = ["flwr[simulation] >= 1.2"]\n'
    )
    assert read_requirements(tmp_path) == ["flwr[simulation]>=1.2"]
    (tmp_path / "requirements.txt").write_text(
        "# models\ntorch  # any\n\n-r more.txt\nscipy \\\n  >=1.11; python_version < '4'\n"
    )
    (tmp_path / "more.txt").write_text("numpy==2.*\ntorch\n")
    assert read_requirements(tmp_path) == [
        "torch",
        "numpy==2.*",
        'scipy>=1.11; python_version < "4"',
    ]


@pytest.mark.parametrize(
    "line",
    [
        "--extra-index-url https://me:hidden@example.com/simple",
        "-i https://example.com/simple",
        "-e .",
        "./vendor/thing",
        "thing @ https://example.com/thing-1-py3-none-any.whl",
        "git+https://example.com/thing",
        "thing==1 --hash=sha256:00",
    ],
)
def test_only_names_and_versions_are_allowed(tmp_path, line):
    (tmp_path / "requirements.txt").write_text(line)
    with pytest.raises(
        ProjectError, match=r"requirements\.txt: cannot install .* build an image"
    ) as raised:
        read_requirements(tmp_path)
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("requirements.txt", "-r requirements.txt", "includes itself"),
        ("requirements.txt", "-r gone.txt", "cannot read .*gone.txt"),
        ("pyproject.toml", "[project", "is not TOML"),
        (
            "pyproject.toml",
            '[project]\ndynamic = ["dependencies"]',
            "does not list its dependencies",
        ),
        (
            "pyproject.toml",
            '[tool.poetry.dependencies]\ntorch = "*"',
            "does not list its dependencies",
        ),
    ],
)
def test_requirements_that_cannot_be_read_are_not_ignored(tmp_path, name, text, said):
    (tmp_path / name).write_text(text)
    with pytest.raises(ProjectError, match=said):
        read_requirements(tmp_path)


def test_versions_markers_and_extras_decide_what_is_missing(tmp_path, monkeypatch):
    needs = ["numpy; extra == 'fast'", "ours[fast,all]; extra == 'all'", "absent; extra == 'plots'"]
    zipfile.ZipFile(BytesIO(wheel("ours", "2.0a0+cpu", needs)[1])).extractall(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    satisfied = ["ours>=1.13", "Ours[fast]", "ours[all]", "absent; python_version < '3'"]
    missing = ["ours>=3", "ours[plots]", "absent"]
    assert missing_requirements([*satisfied, *missing]) == missing
