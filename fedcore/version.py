"""The version of FedCore.

The build imports this file by itself, so it needs only the standard library.
"""

import os

RELEASE = "0.1.0"
"""The version without its build, as in the tags of images and the versions of charts."""
_PACKAGE = os.path.dirname(os.path.abspath(__file__))  # noqa: PTH100, PTH120 - importing pathlib would slow down `import fedcore`
_SOURCES = (".py", ".c", ".html", ".j2", ".tmpl", ".yaml")
_known: list[str] = []


def build_version() -> str:
    """Return the version of this build, such as ``0.1.0+h3f9c2a71d4``.

    The local part (PEP 440) is a checksum of the source files. So it is the same for a checkout, a
    copy without Git, and the wheel, source distribution and image that are built from it, and it
    changes with every edit. It is computed at the first call.
    """
    if not _known:
        _known.append(f"{RELEASE}+{_hash_sources()}")
    return _known[0]


def _hash_sources() -> str:
    import hashlib
    from pathlib import Path

    root, digest = Path(_PACKAGE).parent, hashlib.sha256()
    installed = root / "fedcore_operator"
    for package in (
        Path(_PACKAGE),
        installed if installed.is_dir() else root / "operator/fedcore_operator",
    ):
        for folder, folders, names in os.walk(package):
            folders[:] = sorted(
                name for name in folders if name[0] != "." and name != "__pycache__"
            )
            prefix = Path(folder).relative_to(package.parent).as_posix()
            for name in sorted(
                name for name in names if name.endswith(_SOURCES) and name[0] != "."
            ):
                content = Path(folder, name).read_bytes()
                digest.update(f"{prefix}/{name}\0{len(content)}\0".encode() + content)
    # Installers remove the leading zeros of a local part that has only digits.
    return f"h{digest.hexdigest()[:10]}"


def distribution_version() -> str:
    """Return the version of a wheel or source distribution.

    With ``FEDCORE_RELEASE=1`` it has no local part, which PyPI would refuse.
    """
    return RELEASE if os.environ.get("FEDCORE_RELEASE") == "1" else build_version()


def __getattr__(name: str) -> str:
    if name == "__version__":
        return build_version()
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
