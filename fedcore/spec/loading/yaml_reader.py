"""Parse YAML as the API server does, and remember the line of each value.

Files are parsed into PyYAML's nodes, not into objects: nodes have line numbers, keep duplicate
fields, and ignore tags. Plain scalars mean the same as for the API server: ``1e-3`` is a number,
``on`` is true, ``2026-01-01`` and ``1:30`` are text.
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Any, ClassVar

import yaml

from fedcore._util.files.yaml_size import YamlTooLargeError, check_yaml_size
from fedcore.spec import KIND
from fedcore.spec.field_schema import FieldPath, literal_kind, show_field
from fedcore.spec.literals import PARAMETER, canonical_text, find_spelling_problem, is_boolean_word
from fedcore.spec.loading.errors import InvalidJobError, Problem, SourceLocation, invalid_file

if TYPE_CHECKING:
    from fedcore.spec.loading.draft import Draft

_LITERAL_SECTIONS = frozenset({"parameters", "args", "env"})
"""The fields whose values may be `fedcore.spec.literals`."""
_SHOWN_STEPS = 4
"""How much of its path names the place where a text gets too large."""
_TAG_PREFIX = "tag:yaml.org,2002:"
_NULL = re.compile(r"~|null|Null|NULL|")
_TRUE = re.compile(r"(?i:true|yes|on)")
_BOOL = re.compile(rf"{_TRUE.pattern}|(?i:false|no|off)")
_INT = re.compile(r"[-+]?(?:0|[1-9][0-9]{0,17}|0x[0-9a-fA-F]{1,15})")
_FLOAT = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?")
_PLAIN_TYPES = {"null": _NULL, "bool": _BOOL, "int": _INT, "float": _FLOAT}
"""The types of unquoted scalars other than text. The first that matches applies."""


class _Loader(yaml.SafeLoader):
    """Replaces PyYAML's rules for the types of unquoted scalars."""

    yaml_implicit_resolvers: ClassVar[dict[Any, Any]] = {}  # type: ignore[misc]  # the stubs take it for an instance's


# PyYAML tries a pattern only on scalars that start with one of its characters.
_FIRST_CHARACTERS = {
    "null": ["~", "n", "N", ""],
    "bool": list("yYnNtTfFoO"),
    "int": list("-+0123456789"),
    "float": list("-+.0123456789"),
}
for _type, _pattern in _PLAIN_TYPES.items():
    _Loader.add_implicit_resolver(
        _TAG_PREFIX + _type, re.compile(rf"^(?:{_pattern.pattern})$"), _FIRST_CHARACTERS[_type]
    )


def plain_type(text: str) -> str:
    """Return the YAML type of an unquoted scalar: str, null, bool, int or float."""
    for name, pattern in _PLAIN_TYPES.items():
        if pattern.fullmatch(text):
            return name
    return "str"


def compose(text: str, source: str) -> yaml.Node | None:
    """Return the node of the job in ``text``, or None if the text is empty.

    Documents of other kinds are ignored, because `kubectl apply` accepts them in the same file.

    Raises
    ------
    InvalidJobError
        The text is not YAML, exceeds a limit, or has several documents but not exactly one job.
    """
    documents = _parse_documents(text, source)
    if not documents:
        return None
    if len(documents) == 1:
        return documents[0]
    jobs = [node for node in documents if _kind_of(node) == KIND]
    if len(jobs) == 1:
        return jobs[0]

    # There are several jobs or none. The error points to the second job, or else to the second
    # document.
    if jobs:
        problem = f"{len(jobs)} of {len(documents)} documents are a {KIND}"
        second = jobs[1]
    else:
        problem = f"none of {len(documents)} documents is a {KIND}"
        second = documents[1]
    raise invalid_file(source, f"{problem}; allowed: exactly one", second.start_mark.line + 1)


def _parse_documents(text: str, source: str) -> list[yaml.Node]:
    """Return the documents that are not empty, or raise `InvalidJobError`."""
    documents: list[yaml.Node] = []
    try:
        check_yaml_size(text)
        loader = _Loader(text)
        while loader.check_node():
            node = loader.get_node()
            is_empty = isinstance(node, yaml.ScalarNode) and not node.value
            if node is not None and not is_empty:
                documents.append(node)
    except YamlTooLargeError as error:
        field = show_field(error.path[:_SHOWN_STEPS])
        raise InvalidJobError([Problem(source, error.line, field, str(error))]) from None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = None if mark is None else mark.line + 1
        raise invalid_file(source, f"not YAML: {_describe_syntax_error(error)}", line) from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        message = f"not YAML: the character {chr(error.character)!a} is not allowed"
        raise invalid_file(source, message, line) from None
    except (ValueError, OverflowError, RecursionError) as error:
        # Such as for "\U99999999", which PyYAML hands to chr().
        raise invalid_file(source, f"not YAML: {error}") from None
    return documents


def _describe_syntax_error(error: yaml.MarkedYAMLError) -> str:
    description = ", ".join(part for part in (error.context, error.problem) if part)
    # PyYAML names the offending character only in its text.
    if "\\t" in (error.problem or ""):
        return f"{description}; indent with spaces"
    return description


def _kind_of(document: yaml.Node) -> Any:
    if isinstance(document, yaml.MappingNode):
        for name, value in document.value:
            if name.value == "kind" and isinstance(value, yaml.ScalarNode):
                return value.value
    return None


class NodeReader:
    """Turns the nodes from `compose` into values, and records their sources and errors in a draft.

    Parameters
    ----------
    draft : Draft
    override : str, optional
        The field of the override from which the nodes come, if they are not from the draft's file.
    as_text : bool
        Read numbers, booleans and null as the text with which they are written.
    """

    def __init__(self, draft: Draft, *, override: str | None = None, as_text: bool = False) -> None:
        self._draft = draft
        self._override = override
        self._as_text = as_text

    def read(self, node: yaml.Node, path: FieldPath, name_node: yaml.Node | None = None) -> Any:
        """Return the value of a node, and record in the draft where it was written.

        ``name_node`` is the key under which a mapping holds the node. If it is given, errors point
        to its line.

        Raises
        ------
        InvalidJobError
            The draft has too many errors.
        """
        text = node.value if isinstance(node, yaml.ScalarNode) else None
        location = self._locate(name_node or node, text)
        self._draft.locations[path] = location
        if isinstance(node, yaml.ScalarNode):
            return self._read_scalar(node, path)
        # A mapping or a list has another tag only if the author wrote one, such as `!!set`.
        default_tag = "map" if isinstance(node, yaml.MappingNode) else "seq"
        if node.tag != _TAG_PREFIX + default_tag:
            self._refuse_tag(node, path)
        if isinstance(node, yaml.MappingNode):
            return self._read_mapping(node, path)
        return [self.read(item, (*path, position)) for position, item in enumerate(node.value)]

    def _read_field(self, node: yaml.Node, path: FieldPath, name_node: yaml.Node) -> Any:
        """Return the value of a mapping's field. A parameter is always text."""
        value = self.read(node, path, name_node)
        return canonical_text(value) if self._literal_kind(path) == PARAMETER else value

    def _literal_kind(self, path: FieldPath) -> str | None:
        # Looking into the schema takes time, and other files of settings have none.
        may_be_literal = not self._as_text and not _LITERAL_SECTIONS.isdisjoint(path)
        return literal_kind(path) if may_be_literal else None

    def _read_mapping(self, node: yaml.MappingNode, path: FieldPath) -> dict[str, Any]:
        """Return the values of a mapping by name. A repeated name is an error, and is skipped."""
        mapping: dict[str, Any] = {}
        for name_node, value_node in node.value:
            name = self._read_name(name_node, path)
            if name is None:
                continue
            field = (*path, name)
            if name not in mapping:
                mapping[name] = self._read_field(value_node, field, name_node)
                continue
            # The name is a duplicate. Use `add_problem`, because `Draft.add` would mark
            # the field as broken, and its first value should still be validated.
            location = self._locate(name_node)
            message = f"duplicate field, first on line {self._draft.locations[field].line}"
            self._draft.add_problem(Problem.at(location, show_field(field), message))
        return mapping

    def _read_name(self, node: yaml.Node, path: FieldPath) -> str | None:
        """Return a field's name in the mapping at ``path``, or add an error and return None."""
        location = self._locate(node)
        if not isinstance(node, yaml.ScalarNode):
            self._draft.add(path, "a name must be text", location)
            return None
        is_quoted = node.style is not None
        is_parameter = self._literal_kind((*path, node.value)) == PARAMETER
        is_read_as_boolean = is_parameter and not is_quoted and is_boolean_word(node.value)
        if self._type_of(node) != "str" or is_read_as_boolean:
            message = f'the name is not text; write it in quotes: "{node.value}"'
            self._draft.add((*path, node.value), message, location)
            return None
        name = _join_surrogates(node.value)
        if name is None:
            self._draft.add(path, "a name is not valid Unicode", location)
            return None
        if name == "<<" and not is_quoted:
            message = "merge keys (<<) are not supported; write out the fields"
            self._draft.add((*path, name), message, location)
            return None
        return name

    def _read_scalar(self, node: yaml.ScalarNode, path: FieldPath) -> Any:
        """Return the value of a scalar, or add an error and return None."""
        text = node.value
        scalar_type = self._type_of(node)
        # The API server accepts any type in such a field, so it would not catch a changed value.
        kind = self._literal_kind(path)
        if kind is not None and node.style is None:
            problem = find_spelling_problem(text, kind)
            if problem is not None:
                self._draft.add(path, problem)
                return text  # a valid value, so that the list around it gets no second error

        if scalar_type == "str":
            string = _join_surrogates(text)
            if string is None:
                self._draft.add(path, "not valid Unicode")
            return string
        if scalar_type not in _PLAIN_TYPES:
            self._refuse_tag(node, path)
            return None
        # An explicit tag, as in `!!int abc`, can contradict the text.
        if not _PLAIN_TYPES[scalar_type].fullmatch(text):
            self._draft.add(path, f'"{text}" does not match its tag {_format_tag(node.tag)}')
            return None

        if scalar_type == "null":
            return None
        if scalar_type == "bool":
            return _TRUE.fullmatch(text) is not None
        if scalar_type == "int":
            base = 16 if "x" in text else 10
            return int(text, base)
        return self._read_float(text, path)

    def _read_float(self, text: str, path: FieldPath) -> float | None:
        number = float(text)
        if not math.isfinite(number):
            self._draft.add(path, f"{text[:40]} is too large for a number")
            return None
        return number

    def _refuse_tag(self, node: yaml.Node, path: FieldPath) -> None:
        self._draft.add(path, f"the tag {_format_tag(node.tag)} is not supported; remove it")

    def _type_of(self, node: yaml.ScalarNode) -> str:
        scalar_type = node.tag.removeprefix(_TAG_PREFIX)
        if self._as_text and scalar_type in _PLAIN_TYPES:
            return "str"
        return scalar_type

    def _locate(self, node: yaml.Node, text: str | None = None) -> SourceLocation:
        if self._override is not None:
            return SourceLocation.of_override(self._override, text)
        return SourceLocation(self._draft.source, node.start_mark.line + 1, text)


def _join_surrogates(text: str) -> str | None:
    r"""Join surrogate pairs, or return None if half of one is missing.

    JSON writes one character as ``"\ud83d\ude00"``, and PyYAML reads that as two.
    """
    try:
        return text.encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError:
        return None


def _format_tag(tag: str) -> str:
    return f"!!{tag.removeprefix(_TAG_PREFIX)}" if tag.startswith(_TAG_PREFIX) else tag
