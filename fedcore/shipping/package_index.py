"""The administrator's package index, and how its credentials get from a Secret to pip.

The kubelet puts them into the container's environment. They are removed from it before the
project's code runs, and pip reads them from a temporary netrc file, so they are in no URL, command
line or message. This prevents accidents. It does not stop code that looks for them: every process
that the kubelet starts in the container, such as a probe, gets them again.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from urllib.parse import urlsplit

CREDENTIAL_VARIABLES = {
    "username": "FEDCORE_PACKAGE_INDEX_USERNAME",
    "password": "FEDCORE_PACKAGE_INDEX_PASSWORD",
    "ca.crt": "FEDCORE_PACKAGE_INDEX_CA",
}
"""By their key in the Secret, each of which is optional."""


@dataclass(frozen=True, slots=True)
class PackageIndex:
    """A package index.

    The URL is empty if the cluster allows no index, and the credentials are empty if it needs none.
    """

    url: str
    username: str = field(default="", repr=False)
    password: str = field(default="", repr=False)
    ca: str = field(default="", repr=False)
    """Certificate of a private authority that has signed the index's own, in PEM."""

    @property
    def netrc(self) -> str:
        """Content of a netrc file with the credentials, for the index's host only.

        Empty if there are none.
        """
        if not (self.username or self.password):
            return ""
        host = urlsplit(self.url).hostname
        return f"machine {host} login {_quoted(self.username)} password {_quoted(self.password)}\n"


def take_index(url: str) -> PackageIndex:
    """Return the index at a URL, and move its credentials there from the environment."""
    username = os.environ.pop(CREDENTIAL_VARIABLES["username"], "")
    password = os.environ.pop(CREDENTIAL_VARIABLES["password"], "")
    ca = os.environ.pop(CREDENTIAL_VARIABLES["ca.crt"], "")
    return PackageIndex(url, username.strip(), password.strip(), ca)


def _quoted(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
