"""What a lane or a shard is. `tests.lanes.table` lists them."""

import re
from dataclasses import dataclass
from functools import cache
from pathlib import Path

TESTS = Path(__file__).parents[1]
_MARKED_AS_A_WHOLE = re.compile(
    r"^pytestmark = .*mark\.(slow|apiserver|e2e|examples|long)", re.MULTILINE
)


def tier_of(markers):
    """Return the tier of a test that has these markers."""
    if "e2e" in markers and "long" in markers:
        return "long-e2e"
    for marker in ("examples", "e2e", "apiserver", "seeds", "long", "slow"):
        if marker in markers:
            return marker
    return "fast"


@cache
def may_have_tier(file, tier):
    """Return whether a file is worth importing for the tests of a tier."""
    source = (TESTS / file).read_text()
    if tier == "fast":
        return not _MARKED_AS_A_WHOLE.search(source)
    return all(re.search(rf"mark\.{marker}|{marker}_except", source) for marker in tier.split("-"))


@dataclass(frozen=True)
class Group:
    """A lane or a shard. Its lists are words in a string."""

    name: str
    tiers: str
    tests: str = ""
    """Prefixes of test ids, without ``tests/``; empty for all tests of the tiers."""
    covers: str = ""
    """Prefixes of the product's files that it tests, besides the packages that its tests mirror."""

    @property
    def prefixes(self):
        return tuple(self.tests.split()) or ("",)

    def takes(self, test_id, tier):
        return tier in self.tiers.split() and test_id.startswith(self.prefixes)

    def collects(self, file):
        """Return whether a test file, named without ``tests/``, may have tests of this group."""
        paths = tuple(prefix.partition("::")[0] for prefix in self.prefixes)
        if not file.startswith(paths):
            return False
        return any(may_have_tier(file, tier) for tier in self.tiers.split())

    def is_affected_by(self, path):
        """Return whether a change to a file of the repository calls for this group."""
        if path.startswith("tests/") and Path(path).match("test_*.py"):
            file = path.removeprefix("tests/")
            return (TESTS / file).exists() and self.collects(file)
        watched = self.covers.split()
        for prefix in self.tests.split():
            package = prefix.partition("/")[0]
            if package == "studies":
                package = prefix.removeprefix("studies/").partition("/")[0]
                watched += [f"tests/studies/{package}/", f"studies/fedcore_studies/{package}"]
            else:
                watched += [f"tests/{package}/", f"fedcore/{package}/", f"{package}/"]
        return path.startswith(tuple(watched))
