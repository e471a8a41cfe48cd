"""Find the values that must mean the same at all sites, such as the names of the classes.

Sites that number their classes differently train without an error, and get a wrong model. So the
hashes of such values go into the task's fingerprint, which the coordinator compares.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.process.log import log_event
from fedcore._util.process.notes import leave_note
from fedcore.protocol.agreed_values import MAX_VALUE_CHARS
from fedcore.protocol.fingerprints import ORDER_SUFFIX, named_hash
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_WRAPPED = ("loader", "dataset", "datasets", "subset", "reader", "module", "model", "config")
"""The attributes through which loaders, datasets and models hold the object that has the labels."""
_MAX_DEPTH = 8
_MAX_NAMES = 8
_MAX_NAME_CHARS = 24
"""With two hashes for each name, a fingerprint still fits into a `Hello`."""
_LOGGED_CHARS = 2000
_CLASSES = ("classes", "label2id")
"""The values that are stored with the model without being asked for."""


@dataclass(frozen=True, slots=True)
class Stored:
    """Marks a value in ``agree`` that is stored in the model's file, as the classes are.

    It is in the header as JSON, under ``fedcore.agreed.NAME``. The model of a job with sites,
    secure aggregation or differential privacy gets no values.

    Parameters
    ----------
    value : JSON-like
        Up to 65,536 characters as JSON.

    Examples
    --------
    >>> import fedcore
    >>> agree = {"classes": ["cat", "dog"], "size": fedcore.Stored(224)}
    >>> agree["size"].value
    224
    """

    value: object


class Labels(NamedTuple):
    """What must mean the same at all workers."""

    hashes: str
    """The named hashes to append to a fingerprint."""
    values: dict[str, str]
    """Those values that are stored with the model, as JSON."""


def find_labels(
    sources: Iterable[object], agree: object = None, known: Mapping[str, object] | None = None
) -> Labels:
    """Return the values that must mean the same at all workers, and log them.

    Parameters
    ----------
    sources : iterable
        Loaders, datasets and models, which are searched for ``class_to_idx``, ``classes``,
        ``label2id`` and ``vocab``.
    agree : object
        See `fedcore.epochs`.
    known : mapping, optional
        Further values by name, such as a trainer's tokenizer. ``agree`` overrides them.

    Raises
    ------
    TaskRefusedError
        ``agree`` cannot be written as JSON, or has a `Stored` value that is too long.
    """
    # The parts of a dataset usually repeat one numbering, and sites may have any number of parts.
    numberings: dict[str, dict[str, dict[str, str]]] = {}
    for source in _unwrap(sources, _MAX_DEPTH):
        for name, numbering in _read_labels(source).items():
            if isinstance(numbering, Mapping) and numbering:
                labels = {str(label): str(number) for label, number in numbering.items()}
                numberings.setdefault(name, {})[_to_json(labels)] = labels

    values: dict[str, object] = dict(known or {})
    for name, by_text in numberings.items():
        values[name] = [by_text[text] for text in sorted(by_text)]
    agreed = _name_agreed_values(agree)
    values = {name: value for name, value in (values | agreed).items() if value is not None}
    hashes = "".join(_hash_and_log(name, _to_json(value)) for name, value in values.items())

    # Parts with different numberings have no single list of classes.
    classes = {
        name: _list_classes(*by_text.values())
        for name, by_text in numberings.items()
        if name in _CLASSES and len(by_text) == 1
    }
    return Labels(hashes, _choose_stored(classes | agreed))


def _list_classes(numbering: Mapping[str, str]) -> object:
    """Return the names in the order of their numbers, or as they are unless these count from 0."""
    by_number = {number: name for name, number in numbering.items()}
    names = [by_number.get(str(number)) for number in range(len(numbering))]
    return numbering if None in names else names


def _choose_stored(values: Mapping[str, object]) -> dict[str, str]:
    """Return the classes and the `Stored` values, as JSON."""
    texts = {}
    for name, value in values.items():
        is_asked_for = isinstance(value, Stored)
        if value is None or not (is_asked_for or name in _CLASSES):
            continue
        text = _to_json(value)
        if len(text) <= MAX_VALUE_CHARS:
            texts[name] = text
        elif is_asked_for:
            raise TaskRefusedError(
                f"a stored value may have {MAX_VALUE_CHARS:,} characters as JSON; pass a longer "
                "one without fedcore.Stored, and save it in a file of its own",
                name,
            )
    return texts


def _name_agreed_values(agree: object) -> dict[str, object]:
    """Return the values of ``agree`` by name, followed by the orders of their dicts' keys.

    An order has a hash of its own, so that the error can say that nothing else differs.
    """
    if isinstance(agree, Mapping) and _has_names(agree):
        values = dict(agree)
        # What looks like names may be the script's labels.
        orders = {"agree": [list(agree)]} if _order_may_matter(agree) else {}
    else:
        values = {"agree": agree}
        orders = {}
    for name, value in values.items():
        orders.setdefault(name, []).extend(_list_key_orders(value))
    return values | {name + ORDER_SUFFIX: keys for name, keys in orders.items() if keys}


def _list_key_orders(value: object) -> Iterator[list[object]]:
    """Yield the keys of each dict within a value whose order may have a meaning."""
    if isinstance(value, Stored):
        yield from _list_key_orders(value.value)
    elif isinstance(value, Mapping):
        if _order_may_matter(value):
            yield list(value)
        for key in sorted(value, key=str):
            yield from _list_key_orders(value[key])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _list_key_orders(item)


def _order_may_matter(mapping: Mapping[Any, object]) -> bool:
    """Return whether code may go by the positions of a dict's entries.

    nnU-Net does so for its regions and channels. A needless error costs less than a wrong model, so
    the answer is yes unless the dict is of a kind that is read by key.
    """
    if len(mapping) <= 1:
        return False
    # Such keys state the positions themselves, as in {0: "cat", 1: "dog"}.
    if all(isinstance(key, int) for key in mapping):
        return False
    # Texts alone may describe channels or columns, as in {"age": "float", "sex": "category"}.
    if all(isinstance(value, str) for value in mapping.values()):
        return True
    # Other plain values are settings, or the IDs of a vocabulary, whose order is often random.
    return not all(value is None or _is_scalar(value) for value in mapping.values())


def _unwrap(sources: Iterable[object], depth: int) -> Iterator[object]:
    """Yield some objects, and those that they wrap."""
    for source in sources:
        yield source
        for attribute in _WRAPPED:
            inner = getattr(source, attribute, None)
            if inner is None or not depth:
                continue
            # Any other list holds samples, which need not be searched.
            if attribute == "datasets" and isinstance(inner, list | tuple):
                yield from _unwrap(inner, depth - 1)
            else:
                yield from _unwrap([inner], depth - 1)


def _read_labels(source: object) -> dict[str, object]:
    """Return what may be an object's mappings from labels to numbers, by name."""
    numbering = getattr(source, "class_to_idx", None)
    classes = getattr(source, "classes", None)
    # Only a list of distinct names is a numbering. Other datasets use this attribute for the label
    # of each sample, or for the class numbers that occur, and those differ between sites.
    if numbering is None and isinstance(classes, list | tuple):
        names = {name for name in classes if isinstance(name, str)}
        if len(names) == len(classes):
            numbering = {name: number for number, name in enumerate(classes)}
    # fastai's tables list the categories of each column here.
    if numbering is None and isinstance(classes, Mapping):
        numbering = _read_vocabularies(classes) or _read_numbered_names(classes)
    # With several targets, or with text, fastai has a list of vocabularies.
    vocab = getattr(source, "vocab", None)
    vocabularies = vocab if isinstance(vocab, Sequence) else [vocab]
    return {
        "classes": numbering,
        "label2id": getattr(source, "label2id", None),
        "vocab": _read_vocabularies(dict(enumerate(vocabularies))),
    }


def _read_vocabularies(vocabularies: Mapping[Any, Any]) -> dict[str, int]:
    """Return the numbers of the entries in fastai's category maps; ignore other values."""
    numbering: dict[str, int] = {}
    for name, vocabulary in vocabularies.items():
        if hasattr(vocabulary, "o2i"):
            numbering |= {f"{name}:{entry}": number for entry, number in vocabulary.o2i.items()}
    return numbering


def _read_numbered_names(classes: Mapping[Any, Any]) -> dict[str, int]:
    """Return the numbers by name of a dict in either direction; empty if it is no numbering."""
    if all(isinstance(name, str) for name in classes.values()):
        classes = {name: number for number, name in classes.items()}
    is_by_name = all(isinstance(name, str) for name in classes)
    if not is_by_name or not all(isinstance(number, int) for number in classes.values()):
        return {}
    # Other numbers may count the samples of each class, which differ between sites.
    numbers = sorted(classes.values())
    is_consecutive = numbers in (list(range(len(numbers))), list(range(1, len(numbers) + 1)))
    return dict(classes) if is_consecutive else {}


def _has_names(agree: Mapping[Any, object]) -> bool:
    """Return whether ``agree`` maps a few names to values, instead of being a value itself.

    The names are sent, so the words of a vocabulary must not be taken for them.
    """
    if len(agree) > _MAX_NAMES:
        return False
    for name in agree:
        if not isinstance(name, str) or len(name) > _MAX_NAME_CHARS:
            return False
        if not (name.isidentifier() and name.isascii()):
            return False
    return not all(map(_is_scalar, agree.values()))


def _is_scalar(value: object) -> bool:
    return isinstance(value, str | int | float) or getattr(value, "ndim", None) == 0


def _to_json(value: object) -> str:
    try:
        return json.dumps(value, sort_keys=True, default=_to_plain)
    except (TypeError, AttributeError) as error:
        raise TaskRefusedError(
            "agree must consist of numbers, strings, lists, sets, dicts and arrays", str(error)
        ) from error


def _to_plain(value: Any) -> object:
    if isinstance(value, Stored):
        return value.value
    if isinstance(value, set | frozenset):
        return sorted(value)
    return value.tolist()


@cache  # the clients of a simulation share one log
def _hash_and_log(name: str, text: str) -> str:
    log_event("must_agree", name=name, value=text[:_LOGGED_CHARS])
    leave_note("must_agree", f"{name} = {text[:_LOGGED_CHARS]}")
    return named_hash(name, text)
