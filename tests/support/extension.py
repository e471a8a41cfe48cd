"""Leave out the tests of studies if their extension is not installed.

PYTEST_DONT_REWRITE: other helpers import this plugin before pytest loads it.
"""

import re
from pathlib import Path

import pytest

from fedcore._util.installation import list_own_packages, locate_extension

HAS_STUDIES = locate_extension() is not None
REPOSITORY = Path(__file__).parents[2]
PACKAGES = [*list_own_packages().values(), REPOSITORY / "operator/fedcore_operator"]
"""The folders of the product's packages."""
_MARKED_AS_A_WHOLE = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.studies", re.MULTILINE)


def list_sources():
    """Return the product's Python files."""
    return [path for package in PACKAGES for path in sorted(package.rglob("*.py"))]


def pytest_configure():
    # Otherwise, a broken installation would pass by running none of these tests.
    if (REPOSITORY / "studies/pyproject.toml").exists() and not HAS_STUDIES:
        raise pytest.UsageError("the folder studies/ is not installed; run make test")


def pytest_ignore_collect(collection_path):
    """Do not even import the files whose tests all need the extension."""
    if HAS_STUDIES:
        return None
    if collection_path == REPOSITORY / "tests/studies":
        return True
    is_test_file = collection_path.match("test_*.py")
    return True if is_test_file and _MARKED_AS_A_WHOLE.search(collection_path.read_text()) else None


def pytest_collection_modifyitems(items):
    if not HAS_STUDIES:
        items[:] = [item for item in items if not item.get_closest_marker("studies")]
