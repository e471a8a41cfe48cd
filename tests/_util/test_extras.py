"""The advice for a missing optional dependency works without a checkout."""

import tomllib

import pytest
from packaging.requirements import Requirement

from fedcore._util.extras import EXTRAS, install_hint
from tests.support.mutations import REPOSITORY


@pytest.mark.parametrize("extra", EXTRAS)
def test_the_hint_names_all_packages_of_its_extra(extra):
    requirements = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"][
        "optional-dependencies"
    ][extra]
    assert (
        install_hint(extra)
        == f"run `pip install {' '.join(Requirement(text).name for text in requirements)}`"
    )


def test_no_message_advises_installing_from_a_checkout_or_by_the_unpublished_name():
    sources = {path: path.read_text() for path in (REPOSITORY / "fedcore").rglob("*.py")}
    assert [
        path for path, text in sources.items() if "pip install '.[" in text or "fedcore-fl[" in text
    ] == []
