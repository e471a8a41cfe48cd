"""The systemd unit that starts a site at boot, with the settings of the shell in which it was made
(systemd.exec(5), systemd.syntax(7)).
"""

from __future__ import annotations

import getpass
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.sync import write_atomically
from fedcore_studies.federation.site.records import PRIVATE

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

SECRETS = "fedcore-site.env"
"""File with the variables that contain a password. It is in the private folder, because whoever
writes it controls the service."""
_PATH_LISTS = frozenset({"PATH", "PYTHONPATH", "LD_LIBRARY_PATH"})
_KEPT = re.compile(
    r"(?i:(https?|all|no)_proxy)|FEDCORE_[A-Z0-9_]+|PATH|PYTHON(PATH|HOME|USERBASE|NOUSERSITE)|LD_LIBRARY_PATH|VIRTUAL_ENV|CONDA_PREFIX|SLURM_CONF"
    r"|SSL_CERT_(FILE|DIR)|(REQUESTS|CURL|AWS)_CA_BUNDLE|(HF|TORCH|KERAS|CUDA|XDG_CACHE)_HOME|HF_HUB_(CACHE|OFFLINE)|KERAS_BACKEND"
    r"|CUDA_VISIBLE_DEVICES|(OMP|MKL|OPENBLAS)_NUM_THREADS"
)
_SECRET_NAME = re.compile(r"(PASSWORD|SECRET|TOKEN|_KEY)$")


def make_unit(
    site: str, command: Sequence[str], environment: Mapping[str, str], state_dir: Path
) -> tuple[str, Path | None]:
    """Return the text of a unit that runs a command in the current directory, and the file with its
    secrets if one was written.

    Every user can read a unit's ``Environment=``, also with ``systemctl show``. So values with
    credentials go into `SECRETS`.

    Raises
    ------
    ValueError
        That file cannot be written.
    """
    kept = {
        name: _absolute(name, value)
        for name, value in sorted(environment.items())
        if _KEPT.fullmatch(name)
    }
    secret = {name: value for name, value in kept.items() if _is_secret(name, value)}
    lines = [
        f"Environment={_quoted(f'{name}={value}')}"
        for name, value in kept.items()
        if name not in secret
    ]
    file = state_dir / PRIVATE / SECRETS if secret else None
    if file is not None:
        _write_secrets(file, secret)
        lines.append(f"EnvironmentFile={str(file).replace('%', '%%')}")
    # systemd expands variables only in the command.
    start = " ".join(_quoted(argument.replace("$", "$$")) for argument in command)
    settings = "".join(f"{line}\n" for line in lines)
    text = f"""\
[Unit]
Description=FedCore site {site}
Wants=network-online.target
After=network-online.target

[Service]
ExecStart={start}
WorkingDirectory={str(Path.cwd()).replace("%", "%%")}
{settings}User={getpass.getuser()}
Restart=always
RestartSec=10
KillMode=mixed
NoNewPrivileges=true
PrivateTmp=true
ProtectSystem=full
# Limits for the site and all its jobs together, which code cannot evade.
MemoryMax=80%
TasksMax=8192
# If the kernel kills a job for its memory, the site and its other jobs go on.
OOMPolicy=continue

[Install]
WantedBy=multi-user.target"""
    return text, file


def _write_secrets(file: Path, variables: Mapping[str, str]) -> None:
    text = ""
    for name, value in variables.items():
        escaped = re.sub(r'["\\$`]', r"\\\g<0>", value)
        text += f'{name}="{escaped}"\n'
    try:
        for folder in file.parent.parent, file.parent:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(file, text, 0o600)
    except OSError as error:
        raise ValueError(f"--state-dir: cannot write {file}: {error.strerror}") from None


def _is_secret(name: str, value: str) -> bool:
    is_address = name.lower().endswith("_proxy") or "://" in value
    has_login = is_address and "@" in value
    return has_login or bool(_SECRET_NAME.search(name))


def _absolute(name: str, value: str) -> str:
    if name in _PATH_LISTS and value:
        return os.pathsep.join(str(Path(part).absolute()) for part in value.split(os.pathsep))
    return str(Path(value).absolute()) if name == "FEDCORE_DATA" and value else value


def _quoted(word: str) -> str:
    """Quote a word for systemd, which expands specifiers and C escapes."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    escaped = re.sub(r"[\x00-\x1f\x7f]", lambda match: f"\\x{ord(match[0]):02x}", escaped)
    return escaped if re.fullmatch(r"""[^\s"'\\;]+""", escaped) else f'"{escaped}"'
