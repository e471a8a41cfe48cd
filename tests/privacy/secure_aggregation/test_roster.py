"""The roster file."""

import pytest

from fedcore.privacy.secure_aggregation.roster import read_roster

KEY = "ed25519:PUAXw+hDiVqStwqnTRt+vJyYLM8uxJaMwM1V8Sr0Zgw="


def test_indexes_and_ranges(tmp_path):
    (tmp_path / "roster.yaml").write_text(f"0-1,4: {KEY}\n010: {KEY}\n3: {KEY}\n")
    assert read_roster(tmp_path / "roster.yaml") == dict.fromkeys([0, 1, 3, 4, 10], KEY)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("1: ssh-rsa", "not a public key"),
        (f"3-1: {KEY}", "reversed"),
        (f"0: {KEY}", "duplicate"),
        ("1: a: b", "not YAML"),
    ],
)
def test_an_error_has_its_line(tmp_path, line, error):
    (tmp_path / "roster.yaml").write_text(f"0: {KEY}\n{line}\n")
    with pytest.raises(ValueError, match=f"roster.yaml:2: .*{error}"):
        read_roster(tmp_path / "roster.yaml")
