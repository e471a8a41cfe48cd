"""Recognize why the API server has refused a request, from its text.

kubectl passes on nothing else: it has the same exit code for all errors. And a quota is refused
with the same status as a missing permission.
"""


def is_name_taken(text: str) -> bool:
    """Return whether an object of that name exists."""
    return text.startswith("(AlreadyExists)")


def is_namespace_missing(text: str) -> bool:
    """Return whether the object's namespace does not exist."""
    return text.startswith("(NotFound)") and 'namespaces "' in text


def is_creation_denied(text: str) -> bool:
    """Return whether the user lacks the permission to create the object."""
    return "cannot create resource" in text


def is_invalid(text: str) -> bool:
    """Return whether the object violates its schema."""
    return " is invalid" in text


def without_stdin(text: str) -> str:
    """Remove kubectl's remark that the manifest came from its standard input."""
    return text.replace('error when creating "STDIN": ', "")
