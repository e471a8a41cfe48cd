"""The version of FedCore.

The build imports this file by itself, so it needs only the standard library.
"""

import os

RELEASE = "0.1.0"
"""The version without its build, as in the tags of images and the versions of charts."""
_PACKAGE = os.path.dirname(os.path.abspath(__file__))  # noqa: PTH100, PTH120 - importing pathlib would slow down `import fedcore`
_SOURCES = (".py", ".c", ".html", ".j2", ".tmpl", ".yaml")
_CHECKSUM_DIGITS = 10
_cached_version: str | None = None


def build_version() -> str:
    """Return the version of this build, such as ``0.1.0+h3f9c2a71d4.s81b0c2d4e1``.

    The local part (PEP 440) has a checksum of the core's source files, and one of those of the
    studies if they are installed. So it is the same for a checkout, a copy without Git, and the
    wheels and images that are built from it, and it changes with every edit. It is computed at the
    first call.
    """
    global _cached_version  # noqa: PLW0603 - importing functools would slow down `import fedcore`
    if _cached_version is None:
        from fedcore._util.installation import locate_extension

        installed = locate_extension()
        _cached_version = compute_version(None if installed is None else installed.folder)
    return _cached_version


def compute_version(extension: os.PathLike[str] | None = None) -> str:
    """Return the version of the core, or with the extension whose package is in this folder."""
    # With letters in front, because installers strip leading zeros from a part of only digits.
    version = f"{RELEASE}+h{_hash_build()}"
    if extension is not None:
        version += f".s{_hash_sources(extension)}"
    return version


def _hash_build() -> str:
    """Return the checksum of FedCore's and the operator's sources."""
    from pathlib import Path

    root = Path(_PACKAGE).parent
    operator = root / "fedcore_operator"
    if not operator.is_dir():  # a checkout, not an installation
        operator = root / "operator/fedcore_operator"
    return _hash_sources(Path(_PACKAGE), operator)


def _hash_sources(*packages: os.PathLike[str]) -> str:
    """Return a short checksum of the relative paths and the contents of packages' source files."""
    import hashlib
    from pathlib import Path

    digest = hashlib.sha256()
    for package in map(Path, packages):
        for folder, subfolders, names in os.walk(package):
            # Changing the list in place tells os.walk which subfolders to visit, and in what order.
            subfolders[:] = sorted(filter(_is_source_folder, subfolders))
            prefix = Path(folder).relative_to(package.parent).as_posix()
            for name in sorted(filter(_is_source_file, names)):
                content = Path(folder, name).read_bytes()
                digest.update(f"{prefix}/{name}\0{len(content)}\0".encode() + content)
    return digest.hexdigest()[:_CHECKSUM_DIGITS]


def _is_source_folder(name: str) -> bool:
    return not name.startswith(".") and name != "__pycache__"


def _is_source_file(name: str) -> bool:
    return not name.startswith(".") and name.endswith(_SOURCES)


def distribution_version() -> str:
    """Return the version of a wheel or source distribution, which both packages share.

    With ``FEDCORE_RELEASE=1`` it has no local part, which PyPI would refuse.
    """
    return RELEASE if os.environ.get("FEDCORE_RELEASE") == "1" else compute_version()


def __getattr__(name: str) -> str:
    if name == "__version__":
        return build_version()
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
