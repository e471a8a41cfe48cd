"""Say what an administrator has to change if the sandbox does not start.

docs/explanation/sandbox.md has the details, and says which remedies have been tested.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

INSTALL_BUBBLEWRAP = (
    "install bubblewrap 0.8 or newer, and put it first on the site's PATH (the packages of RHEL 9 "
    "and Ubuntu 22.04 are too old; conda-forge has a newer one)"
)
_ALLOW_NAMESPACES = "allow this user to create user namespaces"


def find_remedy(error: str, environment: Mapping[str, str], root: Path = Path("/")) -> str:
    """Return the remedy for the last line of a failed start, on the system below ``root``.

    bubblewrap exits with 1 whatever the cause, so only its text tells the causes apart.
    """
    # bubblewrap has done its part, but Python cannot run inside.
    if not error.startswith("bwrap:") or "execvp" in error:
        return "add the folders that Python and FedCore need to sandbox.read in the site's policy"
    if "Unknown option" in error:
        return INSTALL_BUBBLEWRAP

    # These settings of the kernel apply to containers too.
    if "ENOSPC" in error or _read_sysctl(root, "user/max_user_namespaces") == "0":
        return f"{_ALLOW_NAMESPACES}: raise the sysctl user.max_user_namespaces"
    if _read_sysctl(root, "kernel/unprivileged_userns_clone") == "0":
        return f"{_ALLOW_NAMESPACES}: set the sysctl kernel.unprivileged_userns_clone to 1"

    remedies = [*filter(None, [_find_container_remedy(environment, root)])]
    if _read_sysctl(root, "kernel/apparmor_restrict_unprivileged_userns") == "1":
        remedies.append("load an AppArmor profile on the host that lets bwrap use namespaces")
    return "; ".join(remedies) or (
        f"{_ALLOW_NAMESPACES} and to mount /proc in them (systemd's RestrictNamespaces and "
        "ProtectKernelTunables prevent that)"
    )


def _find_container_remedy(environment: Mapping[str, str], root: Path) -> str | None:
    # A container covers parts of /proc, and the kernel then refuses to mount a new one.
    if "KUBERNETES_SERVICE_HOST" in environment:
        return (
            "install the site's chart with its sandbox-user-namespace.yaml, or with "
            "sandbox-privileged.yaml if the cluster has no user namespaces"
        )
    if (root / "run/.containerenv").exists():
        return "start Podman with --security-opt unmask=ALL --security-opt label=disable"
    if (root / ".dockerenv").exists():
        return (
            "start Docker with --security-opt seccomp=unconfined --security-opt "
            "apparmor=unconfined --security-opt systempaths=unconfined"
        )
    return None


def _read_sysctl(root: Path, name: str) -> str | None:
    try:
        return (root / "proc/sys" / name).read_text("ascii").strip()
    except OSError:  # this kernel lacks it
        return None
