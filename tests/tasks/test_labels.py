"""Which objects and values give two sites the same fingerprint."""

from types import SimpleNamespace as Holder

import numpy as np
import pytest

from fedcore.protocol.fingerprints import named_hashes
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.labels import labels_fingerprint

PETS = Holder(class_to_idx={"cat": 0, "dog": 1})


def hashes(*sources, agree=None):
    return named_hashes(labels_fingerprint(sources, agree))


@pytest.mark.parametrize(
    "source",
    [
        Holder(class_to_idx={"dog": np.int64(1), "cat": np.int64(0)}, classes=["dog"]),
        Holder(classes=("cat", "dog")),
        Holder(loader=Holder(dataset=Holder(dataset=PETS))),
        Holder(dataset=Holder(datasets=[PETS, PETS, PETS])),
    ],
)
def test_the_same_numbering_has_the_same_hash_wherever_it_is(source):
    assert hashes(source) == hashes(PETS) != hashes(Holder(classes=["dog", "cat"]))


def test_a_model_has_its_labels_in_its_config():
    assert list(hashes(Holder(module=Holder(config=Holder(label2id={"no": 0}))))) == ["label2id"]


@pytest.mark.parametrize("classes", [[0, 2], ["cat", "cat", "dog"], np.arange(3), 3, [], None])
def test_classes_that_are_no_numbering_are_not_compared(classes):
    assert hashes(Holder(classes=classes)) == {}


def test_agree_can_replace_or_turn_off_a_comparison():
    assert hashes(PETS, agree={"classes": None}) == {}
    assert hashes(PETS, agree={"classes": ["a"]}) == hashes(agree={"classes": ("a",)})


def test_names_are_sent_but_the_words_of_a_vocabulary_are_only_logged(capsys):
    assert list(hashes(agree={"words": {"b", "a"}, "size": 3})) == ["words", "size"]
    assert list(hashes(agree={"asthma": 0, "gout": np.int64(1)})) == ["agree"]
    assert "asthma" in capsys.readouterr().err


def test_a_value_that_is_not_like_json_is_refused():
    with pytest.raises(TaskRefusedError, match="agree must consist of"):
        hashes(agree=object())
