"""Which objects and values give two sites the same fingerprint."""

from types import SimpleNamespace as Holder

import numpy as np
import pytest

from fedcore.protocol.fingerprints import named_hashes
from fedcore.protocol.messages import Hello
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.labels import Stored, find_labels

PETS = Holder(class_to_idx={"cat": 0, "dog": 1})


def hashes(*sources, agree=None):
    return named_hashes(find_labels(sources, agree).hashes)


@pytest.mark.parametrize(
    "source",
    [
        Holder(class_to_idx={"dog": np.int64(1), "cat": np.int64(0)}, classes=["dog"]),
        Holder(classes=("cat", "dog")),
        Holder(classes={"dog": 1, "cat": 0}),
        Holder(classes={0: "cat", 1: "dog"}),
        Holder(loader=Holder(dataset=Holder(dataset=PETS))),
        Holder(dataset=Holder(datasets=[PETS, PETS, PETS])),
    ],
)
def test_the_same_numbering_has_the_same_hash_wherever_it_is(source):
    assert hashes(source) == hashes(PETS) != hashes(Holder(classes=["dog", "cat"]))


def test_a_model_has_its_labels_in_its_config():
    assert list(hashes(Holder(module=Holder(config=Holder(label2id={"no": 0}))))) == ["label2id"]


@pytest.mark.parametrize(
    "classes", [[0, 2], ["cat", "cat", "dog"], np.arange(3), 3, [], None, {"cat": 120, "dog": 30}]
)
def test_classes_that_are_no_numbering_are_not_compared(classes):
    assert hashes(Holder(classes=classes)) == {}


def test_agree_can_replace_or_turn_off_a_comparison():
    assert hashes(PETS, agree={"classes": None}) == {}
    assert hashes(PETS, agree={"classes": ["a"]}) == hashes(agree={"classes": ("a",)})


def test_names_are_sent_but_the_words_of_a_vocabulary_are_only_logged(capsys):
    assert list(hashes(agree={"words": {"b", "a"}, "size": 3})) == ["words", "size", "agree.order"]
    assert list(hashes(agree={"asthma": 0, "gout": np.int64(1)})) == ["agree"]
    assert "asthma" in capsys.readouterr().err


def test_a_value_that_is_not_like_json_is_refused():
    with pytest.raises(TaskRefusedError, match="agree must consist of"):
        hashes(agree=object())


def backwards(mapping):
    return dict(reversed(mapping.items()))


REGIONS = {"background": 0, "whole": [1, 2], "core": [2]}


def differing_names(first, second):
    first, second = hashes(agree=first), hashes(agree=second)
    return [name for name in first if first[name] != second[name]]


@pytest.mark.parametrize(
    "table",
    [REGIONS, {"0": "CT", "1": "PET"}, {"sex": {"f": 0, "m": 1}, "arm": {"a": 0, "b": 1}}],
    ids=["regions", "channels", "columns"],
)
@pytest.mark.parametrize(
    "nest",
    [lambda table: table, lambda table: [table], lambda table: {"inner": table}],
    ids=["alone", "in a list", "in a dict"],
)
def test_the_order_of_a_dict_is_compared_under_a_name_of_its_own(table, nest):
    first = {"labels": nest(table)}
    second = {"labels": nest(backwards(table))}
    assert differing_names(first, second) == ["labels.order"]


@pytest.mark.parametrize("table", [REGIONS, {"0": "CT", "1": "PET"}])
def test_the_order_of_agree_itself_is_compared(table):
    assert differing_names(table, backwards(table)) == ["agree.order"]


@pytest.mark.parametrize(
    "table",
    [
        {"lr": 0.1, "momentum": 0.9},
        {"optimizer": "sgd", "nesterov": True, "seed": None},
        {"the": np.int64(0), "of": np.int64(1)},
        {0: "cat", 1: "dog"},
    ],
)
def test_settings_and_numberings_may_have_any_order(table):
    assert hashes(agree=table) == hashes(agree=backwards(table))
    assert hashes(agree={"table": table}) == hashes(agree={"table": backwards(table)})


@pytest.mark.parametrize("length", range(20, 36))
def test_the_longest_fingerprint_fits_into_a_hello(length):
    agree = {letter * length: REGIONS for letter in "abcdefgh"}
    known = dict.fromkeys(["classes", "label2id", "vocab", "tokenizer", "chat_template"], 1)
    fingerprint = 64 * "0" + find_labels([], agree, known).hashes
    assert len(fingerprint) <= Hello.model_fields["fingerprint"].metadata[0].max_length


def test_only_classes_and_marked_values_are_stored():
    folder = Holder(class_to_idx={"dog": 1, "cat": 0})
    labels = find_labels([folder], {"words": ["secret"], "size": Stored(224)})
    assert labels.values == {"classes": '["cat", "dog"]', "size": "224"}
    assert find_labels([folder], {"classes": None}).values == {}


def test_a_stored_value_that_is_too_long_is_refused():
    with pytest.raises(TaskRefusedError, match="65,536 characters"):
        find_labels([], {"words": Stored(20_000 * ["word"])})
