import pytest

from fedcore._util.text import count


@pytest.mark.parametrize(
    ("number", "text"),
    [(0, "0 epochs"), (1, "1 epoch"), (1.0, "1 epoch"), (0.5, "0.5 epochs"), (2000, "2000 epochs")],
)
def test_a_noun_agrees_with_its_number(number, text):
    assert count(number, "epoch") == text


def test_a_plural_can_be_irregular():
    assert [count(number, "person", "people", commas=True) for number in (1, 2000)] == [
        "1 person",
        "2,000 people",
    ]
