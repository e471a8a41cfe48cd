"""Read job files and report all their errors at once, and write jobs with all defaults.

Each error has file, line, field, what is wrong and what is allowed. Lines come from the YAML nodes,
field paths from pydantic, and allowed values from the models' JSON schema
(`fedcore.spec.field_schema`).

Files are parsed into PyYAML's nodes, not into objects: nodes have line numbers, keep duplicate
fields, and ignore tags. Plain scalars mean the same as for the API server: ``1e-3`` is a number,
``on`` is true, ``2026-01-01`` and ``1:30`` are text.
"""

from __future__ import annotations

import json
import math
import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

import yaml
from pydantic import TypeAdapter, ValidationError

from fedcore._util.text import count, printable
from fedcore.spec import API_VERSION, KIND, FederatedJob
from fedcore.spec import field_schema as schema
from fedcore.spec.field_schema import FieldPath, parse_field, show_field

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from pydantic_core import ErrorDetails

Settings = TypeVar("Settings")


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """Source of a value."""

    source: str
    """The file as the user named it, or ``--set spec.rounds``."""
    line: int | None = None
    text: str | None = None
    """The scalar as written in the source."""

    def __str__(self) -> str:
        return self.source if self.line is None else f"{self.source}:{self.line}"


@dataclass(frozen=True, slots=True)
class Problem:
    """One error in a job.

    Examples
    --------
    >>> message = "0 is out of range; allowed: a whole number from 1 to 100000"
    >>> str(Problem("job.yaml", 9, "spec.rounds", message))
    'job.yaml:9: spec.rounds: 0 is out of range; allowed: a whole number from 1 to 100000'
    """

    file: str
    line: int | None
    field: str
    message: str

    def __str__(self) -> str:
        location = str(SourceLocation(self.file, self.line))
        # The source of an override already names the field.
        named = not self.field or location == f"--set {self.field}"
        return printable(
            f"{location}: {self.message}" if named else f"{location}: {self.field}: {self.message}"
        )


class InvalidJobError(Exception):
    """The job is invalid. ``problems`` has all errors, in the order of the file."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        self.problems = sorted(
            problems, key=lambda problem: (problem.line is None, problem.line or 0)
        )
        super().__init__("\n".join(str(problem) for problem in self.problems))


_DEPTH = 64
"""Maximum levels of nesting. A pod template has about ten."""
_VALUES = 100_000
"""Maximum number of values after aliases are expanded, because nested aliases could fill the
memory."""

_TAG = "tag:yaml.org,2002:"
_NULL, _TRUE, _FALSE = (
    re.compile(r"~|null|Null|NULL|"),
    re.compile(r"(?i:true|yes|on)"),
    re.compile(r"(?i:false|no|off)"),
)
_INT = re.compile(r"[-+]?(?:0|[1-9][0-9]{0,17}|0x[0-9a-fA-F]{1,15})")
_FLOAT = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?")


@dataclass(slots=True)
class Draft:
    """A parsed job file that has not been validated yet."""

    source: str
    data: Any = None
    locations: dict[FieldPath, SourceLocation] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    broken: set[FieldPath] = field(default_factory=set)
    """Fields that already have an error. Further errors about them are left out."""

    def location(self, path: FieldPath) -> SourceLocation:
        """Return the source of a field, or of the nearest field around it if it is missing."""
        for length in range(len(path), -1, -1):
            location = self.locations.get(path[:length])
            if location is not None:
                return location
        return SourceLocation(self.source)

    def add(self, path: FieldPath, message: str, location: SourceLocation | None = None) -> None:
        """Add an error."""
        location = location or self.location(path)
        self.problems.append(Problem(location.source, location.line, show_field(path), message))
        self.broken.add(path)


class _Loader(yaml.SafeLoader):
    yaml_implicit_resolvers: ClassVar[dict[str, Any]] = {}  # type: ignore[misc]  # the stubs take it for an instance's
    depth = 0

    def compose_node(self, parent: Any, index: Any) -> Any:
        self.depth += 1
        if self.depth > _DEPTH:
            mark = self.get_mark()
            raise yaml.MarkedYAMLError(
                problem=f"nested deeper than {_DEPTH} levels", problem_mark=mark
            )
        try:
            return super().compose_node(parent, index)
        finally:
            self.depth -= 1


for _name, _pattern, _first in (
    ("null", _NULL, ["~", "n", "N", ""]),
    ("bool", re.compile(f"{_TRUE.pattern}|{_FALSE.pattern}"), list("yYnNtTfFoO")),
    ("int", _INT, list("-+0123456789")),
    ("float", _FLOAT, list("-+.0123456789")),
):
    _Loader.add_implicit_resolver(_TAG + _name, re.compile(rf"^(?:{_pattern.pattern})$"), _first)


def plain_type(text: str) -> str:
    """Return the YAML type of an unquoted scalar: ``str``, ``null``, ``bool``, ``int`` or
    ``float``.
    """
    for name, patterns in (
        ("null", (_NULL,)),
        ("bool", (_TRUE, _FALSE)),
        ("int", (_INT,)),
        ("float", (_FLOAT,)),
    ):
        if any(pattern.fullmatch(text) for pattern in patterns):
            return name
    return "str"


def compose(text: str, source: str) -> yaml.Node | None:
    """Return the node of the job in ``text``, or None if the text is empty.

    Documents of other kinds are ignored, because `kubectl apply` accepts them in the same file.

    Raises
    ------
    InvalidJobError
        The text is not YAML, or has several documents but not exactly one job.
    """
    documents: list[yaml.Node] = []
    try:
        loader = _Loader(text)
        while loader.check_node():
            node = loader.get_node()
            if node is not None and not (isinstance(node, yaml.ScalarNode) and not node.value):
                documents.append(node)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = None if mark is None else mark.line + 1
        hint = "; indent with spaces" if "\\t" in (error.problem or "") else ""
        wrong = ", ".join(part for part in (error.context, error.problem) if part)
        raise InvalidJobError([Problem(source, line, "", f"not YAML: {wrong}{hint}")]) from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise InvalidJobError(
            [
                Problem(
                    source,
                    line,
                    "",
                    f"not YAML: the character {chr(error.character)!a} is not allowed",
                )
            ]
        ) from None
    except (ValueError, OverflowError, RecursionError) as error:
        # "\U99999999", which PyYAML hands to chr()
        raise InvalidJobError([Problem(source, None, "", f"not YAML: {error}")]) from None
    if len(documents) > 1:
        jobs = [node for node in documents if _kind(node) == "FederatedJob"]
        if len(jobs) != 1:
            line = (jobs or documents)[1].start_mark.line + 1
            found = (
                f"{len(jobs) or 'none'} of {len(documents)} documents {'are' if jobs else 'is'} a "
                "FederatedJob"
            )
            raise InvalidJobError([Problem(source, line, "", f"{found}; allowed: exactly one")])
        return jobs[0]
    return documents[0] if documents else None


def _kind(node: yaml.Node) -> str | None:
    if not isinstance(node, yaml.MappingNode):
        return None
    return next(
        (
            value.value
            for name, value in node.value
            if name.value == "kind" and isinstance(value, yaml.ScalarNode)
        ),
        None,
    )


def read_node(
    draft: Draft, node: yaml.Node, path: FieldPath, *, override: str | None = None
) -> Any:
    """Return the value of a node, and record sources and errors in the draft.

    Raises
    ------
    InvalidJobError
        Aliases expand to too many values.
    """
    return _Reader(draft, override).value(node, path)


class _Reader:
    def __init__(self, draft: Draft, override: str | None, *, as_text: bool = False) -> None:
        self._as_text = as_text
        self._draft = draft
        self._override = override
        self._count = 0

    def value(self, node: yaml.Node, path: FieldPath, name: yaml.Node | None = None) -> Any:
        """Return the value of ``node``. Errors point to ``name``, the node of the field's name."""
        self._count += 1
        location = self._location(
            name or node, node.value if isinstance(node, yaml.ScalarNode) else None
        )
        # An alias that contains itself is endless, which the length of the path reveals.
        if self._count > _VALUES or len(path) > 2 * _DEPTH:
            raise InvalidJobError(
                [
                    Problem(
                        location.source,
                        location.line,
                        "",
                        f"aliases (*name) expand to more than {_VALUES} values",
                    )
                ]
            )
        self._draft.locations[path] = location
        if isinstance(node, yaml.ScalarNode):
            return self._scalar(node, path, location)
        kind = "map" if isinstance(node, yaml.MappingNode) else "seq"
        if node.tag != _TAG + kind:
            self._draft.add(path, f"the tag {_show_tag(node.tag)} is not supported; remove it")
        if isinstance(node, yaml.MappingNode):
            return self._mapping(node, path)
        return [self.value(item, (*path, position)) for position, item in enumerate(node.value)]

    def _mapping(self, node: yaml.MappingNode, path: FieldPath) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for name, node_below in node.value:
            location = self._location(name, None)
            if not isinstance(name, yaml.ScalarNode) or self._tag(name) != "str":
                self._refuse_name(name, path, location)
                continue
            key = _joined(name.value)
            below = (*path, key or "")
            if key is None:
                self._draft.add(path, "a name is not valid Unicode", location)
            elif key == "<<" and name.style is None:
                self._draft.add(
                    below, "merge keys (<<) are not supported; write out the fields", location
                )
            elif key in result:
                message = f"duplicate field, first on line {self._draft.locations[below].line}"
                # Still validate the first.
                self._draft.problems.append(
                    Problem(location.source, location.line, show_field(below), message)
                )
            else:
                result[key] = self.value(node_below, below, name)
        return result

    def _refuse_name(self, name: yaml.Node, path: FieldPath, location: SourceLocation) -> None:
        if isinstance(name, yaml.ScalarNode):
            self._draft.add(
                (*path, name.value),
                f'the name is not text; write it in quotes: "{name.value}"',
                location,
            )
        else:
            self._draft.add(path, "a name must be text", location)

    def _scalar(self, node: yaml.ScalarNode, path: FieldPath, location: SourceLocation) -> Any:
        text, tag = node.value, self._tag(node)
        if tag == "str":
            joined = _joined(text)
            if joined is None:
                self._draft.add(path, "not valid Unicode", location)
            return joined
        if tag not in {"null", "bool", "int", "float"}:
            self._draft.add(
                path, f"the tag {_show_tag(node.tag)} is not supported; remove it", location
            )
            return None
        if plain_type(text) != tag and not (tag == "float" and _FLOAT.fullmatch(text)):
            self._draft.add(
                path, f'"{text}" does not match its tag {_show_tag(node.tag)}', location
            )
            return None
        if tag == "null":
            return None
        if tag == "bool":
            return _TRUE.fullmatch(text) is not None
        if tag == "int":
            return int(text, 16 if "x" in text else 10)
        number = float(text)
        if not math.isfinite(number):
            self._draft.add(path, f"{text[:40]} is too large for a number", location)
            return None
        return number

    def _tag(self, node: yaml.ScalarNode) -> str:
        tag = node.tag.removeprefix(_TAG)
        return "str" if self._as_text and tag in {"null", "bool", "int", "float"} else tag

    def _location(self, node: yaml.Node, text: str | None) -> SourceLocation:
        if self._override is not None:
            return SourceLocation(self._override, None, text)
        return SourceLocation(self._draft.source, node.start_mark.line + 1, text)


def _joined(text: str) -> str | None:
    r"""Join surrogate pairs. JSON writes one character as ``"\ud83d\ude00"``, and PyYAML reads that
    as two.
    """
    try:
        return text.encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError:
        return None


def _show_tag(tag: str) -> str:
    return f"!!{tag.removeprefix(_TAG)}" if tag.startswith(_TAG) else tag


_SHOWN = 60
"""Maximum length of a value in a message."""


def explain(error: ErrorDetails, draft: Draft) -> Iterator[tuple[FieldPath, str]]:
    """Return the fields that a pydantic error is about, each with a message."""
    path: FieldPath = error["loc"]
    context = error.get("ctx", {})
    if error["type"] == "broken_rule":
        for field, message in context["problems"]:
            yield (*path, *parse_field(field)), message
    elif error["type"] == "value_error":
        yield path, str(context["error"])
    elif path[-1:] == ("[key]",):
        length = len(str(error["input"]))
        yield (
            path[:-1],
            f"the name has {length} characters; allowed: 1 to {context['max_length']}"
            if length
            else "an empty name",
        )
    else:
        location = draft.locations.get(path)
        yield (
            path,
            _message(
                error["type"],
                error["input"],
                schema.at(path),
                None if location is None else location.text,
            )
            or error["msg"],
        )


def show_value(value: Any, text: str | None = None) -> str:
    """Return a value for a message, truncated if it is long. Numbers and the like look as in the
    file (``text``).
    """
    shown = (
        text
        if text is not None and not isinstance(value, str)
        else json.dumps(value, ensure_ascii=False)
    )
    return shown if len(shown) <= _SHOWN else f"{shown[: _SHOWN - 1]}…"


def _message(error_type: str, value: Any, wanted: schema.Schema, text: str | None) -> str | None:
    allowed = schema.allowed(wanted)
    match error_type:
        case "missing":
            return f"missing; allowed: {allowed}"
        case "greater_than" | "greater_than_equal" | "less_than" | "less_than_equal":
            return f"{show_value(value, text)} is out of range; allowed: {allowed}"
        case "string_too_long":
            return f"{count(len(value), 'character')} long; allowed: {allowed}"
        case "string_too_short":
            return f"empty; allowed: {allowed}"
        case "too_long":
            return f"{count(len(value), 'entry', 'entries')}; allowed: {allowed}"
        case "literal_error" if isinstance(value, str):
            words = wanted.get("enum") or [wanted.get("const", "")]
            near = schema.meant(value, words)
            hint = f', did you mean "{near}"? allowed' if near else "; allowed"
            return f"{show_value(value)} is unknown{hint}: {allowed}"
        case _ if error_type == "literal_error" or error_type.endswith("_type"):
            return _wrong_type(value, wanted, text)
        case _:
            return None


def _wrong_type(value: Any, wanted: schema.Schema, text: str | None) -> str:
    shown, allowed, kind = show_value(value, text), schema.allowed(wanted), schema.kind(wanted)
    hint = ""
    if value is None:
        found = "empty"
    elif isinstance(value, dict | list):
        found = "a mapping" if isinstance(value, dict) else "a list"
    elif isinstance(value, str):
        found = f"{shown} is text"
        hint = (
            ", without quotes"
            if kind in {"integer", "number"} and plain_type(value) in {"int", "float"}
            else ""
        )
    elif isinstance(value, float) and kind == "integer":
        found = f"{shown} is not a whole number"
    else:
        is_what = ("true" if value else "false") if isinstance(value, bool) else "a number"
        found = (
            f"{shown} is read as {is_what}"
            if kind == "string" and shown != is_what
            else f"{shown} is not {_noun(wanted)}"
        )
        hint = (
            f', so write it in quotes: "{shown}"'
            if kind == "string" and shown in wanted.get("enum", [shown])
            else ""
        )
    return f"{found}; allowed: {allowed}{hint}"


def _noun(wanted: schema.Schema) -> str:
    nouns = {
        "string": "text",
        "integer": "a number",
        "number": "a number",
        "array": "a list",
        "object": "a mapping",
        "boolean": "true or false",
    }
    return nouns.get(schema.kind(wanted), "allowed")


_MAX_BYTES = 1 << 20
"""Maximum size of a job file. The API server accepts little more."""

_METADATA = (
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
)
"""Additional ``metadata`` fields that `kubectl get -o yaml` writes."""


def load_job(path: Path, overrides: Sequence[tuple[str, str]] = ()) -> FederatedJob:
    """Read a job file, YAML or JSON.

    ``overrides`` replace fields of the file, for example ``("spec.quorum.percent", "100")``. Their
    values are parsed as YAML, unless the field is text.

    Raises
    ------
    InvalidJobError
        The job is invalid.
    """
    return check_draft(read_job(path, overrides))


def parse_job(data: dict[str, Any], source: str) -> FederatedJob:
    """Validate a job that is already parsed. ``source`` replaces the file name in errors.

    Raises
    ------
    InvalidJobError
        The job is invalid.
    """
    return check_draft(Draft(source, data))


def read_job(path: Path, overrides: Sequence[tuple[str, str]] = ()) -> Draft:
    """Read a job file without validating the job.

    Raises
    ------
    InvalidJobError
        The file cannot be read or parsed.
    """
    source = str(path)
    node = compose(_read_text(path, source), source)
    draft = Draft(source)
    if node is not None:
        draft.data = read_node(draft, node, ())
    if isinstance(draft.data, dict):
        # Written by the operator, and contained in the output of `kubectl get -o yaml`.
        draft.data.pop("status", None)
    apply(draft, overrides)
    return draft


def load_settings(path: Path, kind: type[Settings]) -> Settings:
    """Read another YAML or JSON file with the job files' loader, and validate it as ``kind``, which
    is any type that pydantic accepts.

    YAML scalars are read as text, and converted where ``kind`` has another type. So ``0.10`` stays
    ``"0.10"`` in a text field.

    Raises
    ------
    ValueError
        The file cannot be read or is invalid. The message lists all errors, each with file, line
        and field.
    """
    draft = Draft(str(path))
    try:
        if (node := compose(_read_text(path, draft.source), draft.source)) is not None:
            draft.data = _Reader(draft, None, as_text=path.suffix != ".json").value(node, ())
        settings = TypeAdapter(kind).validate_python(draft.data, strict=False)
    except InvalidJobError as error:
        draft.problems += error.problems
    except ValidationError as error:
        for found in error.errors():
            draft.add(
                tuple(part for part in found["loc"] if part != "[key]"),
                found["msg"].removeprefix("Value error, "),
            )
    else:
        if not draft.problems:
            return settings
    raise ValueError("; ".join(map(str, InvalidJobError(draft.problems).problems)))


def check_draft(draft: Draft) -> FederatedJob:
    """Validate a draft and return the job.

    Raises
    ------
    InvalidJobError
        The job is invalid.
    """
    _check_head(draft)
    data = _known(draft, draft.data, ())
    job = None
    try:
        # Strict, because the API server does not accept "5" for 5 either.
        job = FederatedJob.model_validate_json(json.dumps(data, allow_nan=False), strict=True)
    except ValidationError as error:
        for found in error.errors(include_url=False, include_input=True):
            if found["type"] == "broken_rule" and _holds_broken(draft, found["loc"]):
                continue  # possibly caused by the default of a misspelled field
            for path, message in explain(found, draft):
                if not any(path[:length] in draft.broken for length in range(len(path) + 1)):
                    draft.add(path, message)
    except (TypeError, ValueError, RecursionError) as error:
        draft.add((), f"cannot be represented as JSON: {error}")
    if job is None or draft.problems:
        raise InvalidJobError(draft.problems)
    return job


def _holds_broken(draft: Draft, path: FieldPath) -> bool:
    return any(broken[: len(path)] == path for broken in draft.broken)


def _check_head(draft: Draft) -> None:
    """Report a file that is not a FederatedJob as a single error."""
    data, hint = (
        draft.data,
        f'a job file starts with "apiVersion: {API_VERSION}" and "kind: {KIND}"',
    )
    if data is None or data == {}:
        raise InvalidJobError([Problem(draft.source, None, "", f"empty; {hint}")])
    if not isinstance(data, dict):
        shown = "a list" if isinstance(data, list) else show_value(data, None)
        raise InvalidJobError(
            [Problem(draft.source, draft.location(()).line, "", f"{shown} is not a job; {hint}")]
        )
    version, kind = data.get("apiVersion"), data.get("kind")
    if version == API_VERSION and kind == KIND:
        return
    name, value, right = (
        ("kind", kind, KIND) if kind != KIND else ("apiVersion", version, API_VERSION)
    )
    location = draft.location((name,))
    if version != API_VERSION and kind != KIND:
        message = (
            f"{'missing' if value is None else f'{show_value(value, location.text)} is not a FederatedJob'}; "  # noqa: E501
            f"{hint}"
        )
    else:
        message = (
            f"missing; allowed: {right}"
            if name not in data
            else f"{show_value(value, location.text)} is not supported; allowed: {right}"
        )
    raise InvalidJobError([Problem(location.source, location.line, name, message)])


def _known(draft: Draft, value: Any, path: FieldPath) -> Any:
    """Return a value without unknown fields. Each of them becomes an error that suggests a similar
    name.
    """
    wanted = schema.at(path)
    if isinstance(value, list):
        return (
            [_known(draft, item, (*path, position)) for position, item in enumerate(value)]
            if "items" in wanted
            else value
        )
    if not isinstance(value, dict) or not schema.fields(wanted):
        return value
    known: dict[Any, Any] = {}
    extra = _METADATA if path == ("metadata",) else ()
    for name, below in value.items():
        if name in schema.fields(wanted):
            known[name] = _known(draft, below, (*path, name))
        elif name in extra:
            known[name] = below
        else:
            _refuse_field(draft, (*path, str(name)), value, [*schema.fields(wanted), *extra])
    return known


def _refuse_field(
    draft: Draft, path: FieldPath, siblings: dict[Any, Any], names: list[str]
) -> None:
    names = [name for name in names if name != "status"]
    word = str(path[-1])
    near = schema.meant(word, names)
    if near is not None and near not in siblings:
        draft.broken.add((*path[:-1], near))  # do not also report it as missing
    near = near or schema.misplaced(word)
    hint = f', did you mean "{near}"? allowed' if near else "; allowed"
    draft.add(path, f"unknown field{hint}: {', '.join(names)}")


def _read_text(path: Path, source: str) -> str:
    if path.suffix == ".py":
        hint = (
            "is Python, not a job file; a job file names it in spec.task.entrypoint, and `fedcore "
            "init` creates both"
        )
        raise InvalidJobError([Problem(source, None, "", hint)])
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_BYTES + 1)
    except FileNotFoundError:
        near = schema.meant(path.name, [file.name for file in path.parent.glob("*.y*ml")])
        hint = f', did you mean "{path.parent / near}"?' if near else ""
        raise InvalidJobError([Problem(source, None, "", f"no such file{hint}")]) from None
    except IsADirectoryError:
        raise InvalidJobError([Problem(source, None, "", "is a directory, not a file")]) from None
    except (OSError, ValueError) as error:
        raise InvalidJobError(
            [
                Problem(
                    source, None, "", f"cannot be read: {getattr(error, 'strerror', None) or error}"
                )
            ]
        ) from None
    if len(content) > _MAX_BYTES:
        raise InvalidJobError([Problem(source, None, "", f"larger than {_MAX_BYTES >> 20} MiB")])
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise InvalidJobError([Problem(source, line, "", "not UTF-8 text")]) from None
    # JSON allows tabs between tokens and YAML does not. Strings in JSON cannot contain them.
    return text.replace("\t", " ") if path.suffix == ".json" else text


def apply(draft: Draft, overrides: Sequence[tuple[str, str]]) -> None:
    """Apply overrides to a draft. The last one of a field wins. Errors are added to the draft."""
    for name, text in overrides:
        try:
            path = parse_field(name)
        except ValueError as error:
            draft.problems.append(Problem(f"--set {name}", None, "", str(error)))
            continue
        source = f"--set {show_field(path)}"
        _forget(draft, path)
        try:
            value = text if schema.is_text(path) else _value(draft, text, path, source)
        except InvalidJobError as error:
            draft.add(path, error.problems[0].message, SourceLocation(source))
            continue
        draft.locations[path] = SourceLocation(source, None, text)
        wrong = _put(draft, path, value)
        if wrong is not None:
            draft.add(path, wrong, SourceLocation(source))


def _forget(draft: Draft, path: FieldPath) -> None:
    """Remove sources and errors of a field that is overridden."""
    for old in [location for location in draft.locations if location[: len(path)] == path]:
        del draft.locations[old]
    replaced = {show_field(old) for old in draft.broken if old[: len(path)] == path}
    draft.broken = {old for old in draft.broken if old[: len(path)] != path}
    draft.problems = [problem for problem in draft.problems if problem.field not in replaced]


def _value(draft: Draft, text: str, path: FieldPath, source: str) -> Any:
    node = compose(text, source)
    return None if node is None else read_node(draft, node, path, override=source)


def _put(draft: Draft, path: FieldPath, value: Any) -> str | None:
    """Set a value, creating mappings and lists on the way. Return an error message if that is
    impossible.
    """
    if draft.data is None:
        draft.data = {}
    around: Any = draft.data
    for depth, step in enumerate(path):
        if isinstance(step, str) and isinstance(around, dict):
            last, below = None, around.get(step)
        elif isinstance(step, int) and isinstance(around, list) and step <= len(around):
            around.extend([None] * (step == len(around)))
            last, below = None, around[step]
        else:
            last, below = show_field(path[:depth]) or "the job", None
        if last is not None:
            if isinstance(around, list):
                return f"cannot be set, because the length of {last} is {len(around)}"
            return (
                f"cannot be set, because {last} is not a "
                f"{'list' if isinstance(step, int) else 'mapping'}"
            )
        if depth == len(path) - 1:
            around[step] = value
        elif below is None:
            around[step] = [] if isinstance(path[depth + 1], int) else {}
        around = around[step]
    return None


_UNQUOTED = re.compile(r"[A-Za-z/_][A-Za-z0-9_./@-]*(:[A-Za-z0-9_./@-]+)*")
"""Strings that need no quotes in any version of YAML."""

_UNSAFE = re.compile("[\\x7f-\\xa0\\u2028\\u2029\\ufeff\\ufffe\\uffff]")
"""Characters that YAML requires to be escaped and JSON does not."""


def dump_job(job: FederatedJob, *, defaults: bool = True) -> str:
    """Return the job as YAML, by default with all defaults. Reading it gives an equal job.

    ``spec.security.tls`` is left out unless the job sets it, because its default applies only to
    clusters (`local_tls`).
    """
    head = {"apiVersion": API_VERSION, "kind": KIND}
    data = head | job.model_dump(
        mode="json",
        by_alias=True,
        exclude_none=True,
        exclude_defaults=not defaults,
        exclude={"status"},
    )
    if defaults and "security" not in job.spec.model_fields_set:
        del data["spec"]["security"]
    elif defaults and "tls" not in job.spec.security.model_fields_set:
        del data["spec"]["security"]["tls"]
    return dump_yaml(data)


def dump_yaml(data: dict[str, Any]) -> str:
    """Return JSON data as YAML that both FedCore and kubectl read as the same data."""
    return "\n".join(_lines(data, (), _uncommented)) + "\n"


def resolved(path: Path, overrides: Sequence[tuple[str, str]] = ()) -> str:
    """Return a job file as YAML with all defaults, and a comment with the source of each value.

    Raises
    ------
    InvalidJobError
        The job is invalid.
    """
    draft = read_job(path, overrides)
    return resolved_yaml(draft, check_draft(draft))


def resolved_yaml(draft: Draft, job: FederatedJob) -> str:
    """Return the same as `resolved` for a job that is already read and validated."""

    def origin(field: FieldPath) -> str:
        location = draft.locations.get(field)
        if location is None:
            return "  # default"
        return "  # --set" if location.source.startswith("--set ") else f"  # {location}"

    data = job.model_dump(mode="json", by_alias=True, exclude={"status"})
    return "\n".join(_lines(_without_unset(data, (), draft.locations.keys()), (), origin)) + "\n"


def _uncommented(_field: FieldPath) -> str:
    return ""


def _without_unset(value: Any, path: FieldPath, given: Any) -> Any:
    """Remove fields that are not set, but keep nulls that the file contains."""
    if isinstance(value, dict):
        return {
            name: _without_unset(below, (*path, name), given)
            for name, below in value.items()
            if below is not None or (*path, name) in given
        }
    return value


def _lines(value: Any, path: FieldPath, comment: Callable[[FieldPath], str]) -> Iterator[str]:
    """Yield the lines of a mapping or list, with a comment after each leaf."""
    entries = enumerate(value) if isinstance(value, list) else value.items()
    for name, below in entries:
        field = (*path, name)
        head = "-" if isinstance(name, int) else f"{_scalar(name)}:"
        if not _is_nested(below):
            yield f"{head} {_leaf(below)}{comment(field)}"
            continue
        lines = _lines(below, field, comment)
        if isinstance(name, int):
            yield f"- {next(lines)}"
        else:
            yield head
        yield from (f"  {line}" for line in lines)


def _is_nested(value: Any) -> bool:
    if isinstance(value, list):
        return any(isinstance(item, dict | list) for item in value)
    return isinstance(value, dict) and bool(value)


def _leaf(value: Any) -> str:
    if isinstance(value, list):
        return f"[{', '.join(_scalar(item) for item in value)}]"
    return "{}" if value == {} else _scalar(value)


def _scalar(value: Any) -> str:
    if isinstance(value, str):
        is_plain = (
            _UNQUOTED.fullmatch(value)
            and plain_type(value) == "str"
            and value.casefold() not in {"y", "n"}
        )
        return (
            value
            if is_plain
            else _UNSAFE.sub(
                lambda match: f"\\u{ord(match[0]):04x}", json.dumps(value, ensure_ascii=False)
            )
        )
    if isinstance(value, float):
        # In YAML 1.1, 1e-05 is text and 1.0e-05 a number.
        text = repr(value)
        return text.replace("e", ".0e") if "e" in text and "." not in text else text
    return json.dumps(value)
