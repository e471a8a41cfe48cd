"""Read job files, and other files of settings."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from pydantic import TypeAdapter, ValidationError

from fedcore._util.text import validation_message
from fedcore.spec import FederatedJob
from fedcore.spec import field_schema as schema
from fedcore.spec.loading.draft import Draft
from fedcore.spec.loading.errors import InvalidJobError, invalid_file
from fedcore.spec.loading.overrides import apply
from fedcore.spec.loading.validation import check_draft
from fedcore.spec.loading.yaml_reader import NodeReader, compose
from fedcore.spec.loading.yaml_writer import resolved_yaml

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


Settings = TypeVar("Settings")
MAX_FILE_BYTES = 1 << 20
"""Maximum size of a job file. The API server accepts little more."""


def load_job(
    path: Path, overrides: Sequence[tuple[str, str]] = (), *, text: str | None = None
) -> FederatedJob:
    """Read a job file, YAML or JSON. With ``text``, that stands in for its content.

    ``overrides`` replace fields of the file, for example ``("spec.quorum.percent", "100")``. Their
    values are parsed as YAML, unless the field is text.

    Raises
    ------
    InvalidJobError
        The job is invalid.
    """
    # A coordinator loads the jobs of others, so no parameter may make it read a file.
    return check_draft(_read_draft(path, overrides, text))


def read_job(path: Path, overrides: Sequence[tuple[str, str]] = ()) -> Draft:
    """Read a job for submission, with the fits that it names, or raise `InvalidJobError`."""
    draft = _read_draft(path, overrides)

    # An analysis gets an earlier fit itself, so that the sites see what they approve.
    match draft.data:
        case {"spec": {"task": {"analysis": str(), "parameters": dict(parameters)}}}:
            for name in ("fit", "propensity"):
                if str(parameters.get(name)).endswith(".json"):
                    parameters[name] = read_text(path.parent / parameters[name])
    return draft


def _read_draft(path: Path, overrides: Sequence[tuple[str, str]], text: str | None = None) -> Draft:
    """Read a job file without validating the job.

    Raises
    ------
    InvalidJobError
        The file cannot be read or parsed.
    """
    source = str(path)
    node = compose(text or read_text(path), source)
    draft = Draft(source)
    if node is not None:
        draft.data = NodeReader(draft).read(node, ())
    if isinstance(draft.data, dict):
        # Written by the operator, and contained in the output of `kubectl get -o yaml`.
        draft.data.pop("status", None)
    apply(draft, overrides)
    _name_after_prefix(draft)
    return draft


def _name_after_prefix(draft: Draft) -> None:
    """Name a job that has only ``generateName``. On a cluster, it gets a suffix when submitted."""
    match draft.data:
        case {"metadata": {"generateName": str(prefix)} as metadata} if "name" not in metadata:
            draft.name_prefix = prefix
            metadata["name"] = prefix.rstrip("-")
            draft.locations["metadata", "name"] = draft.location(("metadata", "generateName"))


def resolved(path: Path, overrides: Sequence[tuple[str, str]] = ()) -> str:
    """Return a job file as YAML with all defaults, and a comment with the source of each value.

    Raises
    ------
    InvalidJobError
        The job is invalid.
    """
    draft = read_job(path, overrides)
    return resolved_yaml(draft, check_draft(draft))


def load_settings(path: Path, kind: type[Settings]) -> Settings:
    """Read a YAML or JSON file other than a job, and validate it as ``kind``.

    ``kind`` is any type that pydantic accepts. YAML scalars are read as text, and converted where
    ``kind`` has another type. So ``0.10`` stays ``"0.10"`` in a text field.

    Raises
    ------
    ValueError
        The file cannot be read or is invalid. The message lists the errors, each with file, line
        and field.
    """
    try:
        return _read_settings(path, kind)
    except InvalidJobError as error:
        raise ValueError("; ".join(map(str, error.problems))) from None


def _read_settings(path: Path, kind: type[Settings]) -> Settings:
    draft = Draft(str(path))
    node = compose(read_text(path), draft.source)
    if node is not None:
        draft.data = NodeReader(draft, as_text=path.suffix != ".json").read(node, ())
    try:
        settings = TypeAdapter(kind).validate_python(draft.data, strict=False)
    except ValidationError as error:
        for details in error.errors(include_url=False):
            # pydantic adds the step "[key]" if the error is about a key of a mapping.
            field = tuple(step for step in details["loc"] if step != "[key]")
            draft.add(field, validation_message(details))
    # The reader adds some problems to the draft without raising an error.
    if draft.problems:
        raise InvalidJobError(draft.problems)
    return settings


def read_text(path: Path) -> str:
    """Return the text of a YAML or JSON file, or raise `InvalidJobError`."""
    source = str(path)
    if path.suffix == ".py":
        advice = "a job file names it in spec.task, and `fedcore init` creates one in its folder"
        if path.with_name("job.yaml").is_file():
            advice = f"name {path.with_name('job.yaml')} instead"
        raise invalid_file(source, f"is Python, not a job file; {advice}")
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        yaml_names = [file.name for file in path.parent.glob("*.y*ml")]
        suggestion = schema.closest_word(path.name, yaml_names)
        hint = f', did you mean "{path.parent / suggestion}"?' if suggestion else ""
        raise invalid_file(source, f"no such file{hint}") from None
    except IsADirectoryError:
        raise invalid_file(
            source, "is a directory without a job.yaml; `fedcore init` creates one"
        ) from None
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise invalid_file(source, f"cannot be read: {reason}") from None
    if len(content) > MAX_FILE_BYTES:
        raise invalid_file(source, f"larger than {MAX_FILE_BYTES // 2**20} MiB")

    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise invalid_file(source, "not UTF-8 text", line) from None
    # JSON allows tabs between tokens and YAML does not. Strings in JSON cannot contain them.
    return text.replace("\t", " ") if path.suffix == ".json" else text
