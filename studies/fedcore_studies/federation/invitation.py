"""The two files that set up a federation: the organizer's invitation, and each site's reply.

Neither contains a secret.

A checksum detects accidental damage. To detect forgery, people compare the fingerprints that the
commands print.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Self

from pydantic import AfterValidator, Field, ValidationError

from fedcore._util.files.strict_model import Model
from fedcore._util.text import printable
from fedcore.client.options import check_public, check_url
from fedcore.protocol.auth.keys import is_signed, public_text, show_fingerprint, sign
from fedcore.version import build_version

if TYPE_CHECKING:
    from pathlib import Path

    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

_MAX_BYTES = 4 * 2**20
_SiteName = Annotated[str, Field(pattern=r"^[a-z][a-z0-9-]{0,44}$")]
_Key = Annotated[str, Field(min_length=1), AfterValidator(check_public)]


def check_address(url: str) -> str:
    """Return the URL of a hub without a trailing slash. Raise ValueError unless it uses TLS."""
    if not url.startswith("https://"):
        raise ValueError(
            f'invalid address "{url}"; use https://HOST:PORT, such as https://fl.example.org:8470'
        )
    return check_url(url)


class _Letter(Model):
    """A JSON file that one organization sends to another."""

    KIND: ClassVar[str]

    fedcore: str = Field(default_factory=build_version, max_length=64)
    """Version of FedCore that wrote it."""

    @property
    def fingerprint(self) -> str:
        """Checksum of all of its content."""
        return _checksum(self._content())

    def _content(self) -> dict[str, Any]:
        return {"kind": f"fedcore {self.KIND}", **self.model_dump(mode="json", by_alias=True)}

    def text(self) -> str:
        """Return the file's content.

        The fingerprint ignores white space, so reformatting by a mail program does no harm.
        """
        return json.dumps({**self._content(), "fingerprint": self.fingerprint}, indent=2) + "\n"

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read the file.

        Raises
        ------
        ValueError
            It cannot be read, is of another kind, is damaged, or needs another version of FedCore.
        """
        try:
            with path.open("rb") as file:
                raw = file.read(_MAX_BYTES + 1)
        except OSError as error:
            raise ValueError(f"{path}: {error.strerror}") from None
        if len(raw) > _MAX_BYTES:
            raise ValueError(
                f"{path} is not a FedCore {cls.KIND}, which has at most {_MAX_BYTES // 2**20} MiB"
            )
        damaged = ValueError(f"{path} is damaged or has been edited; ask its sender for a new copy")
        other = ValueError(f"{path} is not a FedCore {cls.KIND}")
        try:
            content = json.loads(raw)
        except (ValueError, RecursionError):
            raise (damaged if f'"fedcore {cls.KIND}"'.encode() in raw else other) from None
        if not isinstance(content, dict) or content.get("kind") != f"fedcore {cls.KIND}":
            raise other
        if content.pop("fingerprint", None) != _checksum(content):
            raise damaged
        del content["kind"]
        try:
            letter = cls.model_validate(content)
            letter._check()  # noqa: SLF001 - of this class
        except ValueError as error:
            problem = str(error)
            if isinstance(error, ValidationError):
                first = error.errors()[0]
                problem = f"{'.'.join(map(str, first['loc']))}: {first['msg']}"
            message = f"{path} cannot be used: {' '.join(problem.splitlines())}"
            sender_version = str(content.get("fedcore"))[:64]
            if sender_version != build_version():
                message += f" (written by FedCore {sender_version}; this is {build_version()})"
            raise ValueError(printable(message)) from None
        return letter

    def _check(self) -> None:
        """Raise ValueError if the content is invalid."""


def _checksum(content: dict[str, Any]) -> str:
    return show_fingerprint(json.dumps(content, sort_keys=True))


class Invitation(_Letter):
    """Everything that a site needs to reach the hub and to authenticate it."""

    KIND: ClassVar[str] = "invitation"

    address: Annotated[str, AfterValidator(check_address)]
    hub_key: _Key
    certificate_authority: str
    """Certificates in PEM format. If empty, those of the site's system apply."""
    sites: tuple[_SiteName, ...] = Field(min_length=1, strict=False)
    """Names of the sites that may reply."""

    def _check(self) -> None:
        from fedcore.protocol.auth.certificates import only_certificates  # slow to import

        if self.certificate_authority:
            only_certificates(self.certificate_authority.encode())


class Reply(_Letter):
    """A site's public key.

    The signature shows that the site has the private key, and which invitation it got.
    """

    KIND: ClassVar[str] = "reply"

    site: _SiteName
    public_key: _Key
    invitation: str
    """Fingerprint of the invitation."""
    signature: str

    @classmethod
    def to(cls, invitation: Invitation, site: str, key: Ed25519PrivateKey) -> Self:
        """Return a site's reply to an invitation."""
        signature = sign(key, _statement(site, invitation.fingerprint))
        return cls(
            site=site,
            public_key=public_text(key),
            invitation=invitation.fingerprint,
            signature=signature,
        )

    def _check(self) -> None:
        if not is_signed(self.public_key, self.signature, _statement(self.site, self.invitation)):
            raise ValueError("it is not signed with the key that it contains")


def _statement(site: str, invitation: str) -> bytes:
    return f"fedcore reply\n{site}\n{invitation}".encode()
