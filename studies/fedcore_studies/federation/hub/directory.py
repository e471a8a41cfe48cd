"""A hub's directory: its keys, its certificate and its sites.

Whoever can write to it is the organizer.
"""

from __future__ import annotations

import os
import signal
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import TYPE_CHECKING, Literal
from urllib.parse import urlsplit

from pydantic import Field, ValidationError

from fedcore._util.files.lock import lock_file
from fedcore._util.files.strict_model import Model
from fedcore._util.files.sync import write_atomically
from fedcore.protocol.auth.keys import coordinator_key, public_text
from fedcore.protocol.auth.tokens import create_key, read_key
from fedcore.protocol.run_files import HUB_JOBS
from fedcore.runs.locks import COORDINATOR_LOCK, find_process
from fedcore.spec import Site
from fedcore_studies.federation.hub.file_format import HubFile, read_hub_file
from fedcore_studies.federation.invitation import Invitation, Reply, check_address

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

_VALID = timedelta(days=3650)
"""Validity of the hub's certificate, chosen to outlast any study. That is safe because only this
hub's sites trust it, and they check the hub's key too.
"""
_CLOCK_ERROR = timedelta(days=2)
"""How far a site's clock may be behind."""
_EDIT_SECONDS = 30.0
EDITED_SIGNAL = signal.SIGURG
"""Tells the server that its directory has changed. A process without a handler ignores it."""


class HubSite(Model):
    """A site of the federation."""

    state: Literal["invited", "joined", "removed"] = "invited"
    key: str | None = None
    """Kept after a removal, because it is among the terms that the site's partners have
    approved."""


class Federation(HubFile, Model):
    """The content of hub.json."""

    address: str
    sites: dict[str, HubSite] = Field(default_factory=dict)
    invitations: list[str] = Field(default_factory=list)
    """Fingerprints of the invitations that were issued."""
    replaced_keys: list[str] = Field(default_factory=list)

    @property
    def keys(self) -> dict[str, str]:
        """The public key of each site that has joined."""
        return {
            name: site.key
            for name, site in self.sites.items()
            if site.state == "joined" and site.key
        }

    @property
    def members(self) -> tuple[str, ...]:
        """The sites that are invited or have joined."""
        return tuple(name for name, site in self.sites.items() if site.state != "removed")

    def has_revoked(self, reply: Reply) -> bool:
        """Return whether a reply's site was removed, or has replaced that key."""
        return (
            reply.public_key in self.replaced_keys
            or self.sites.get(reply.site, HubSite()).state == "removed"
        )


class ServerState(HubFile, Model):
    """What a running hub tells the commands."""

    page: str = ""
    """Address of the hub's page, which contains a secret."""
    connected: tuple[str, ...] = ()
    versions: dict[str, str] = Field(default_factory=dict)
    """The version of FedCore that each site has last reported."""
    data: dict[str, dict[str, str]] = Field(default_factory=dict)
    """Each site's `fedcore_studies.federation.offers.SiteReport.studies`."""


class HubDirectory:
    """The directory of one hub.

    Its methods raise ValueError with a message for the organizer, and OSError if a write fails.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.record = path / "hub.json"
        self.server_state = path / "server.json"
        self.jobs = path / HUB_JOBS
        self.studies = path / "studies"
        self.keys = path / "keys"
        self.token_key = self.keys / "hub.key"
        self.tls_key = self.keys / "tls.key"
        self.authority = path / "ca.pem"
        self.certificate = path / "tls.pem"

    def create(self, address: str, sites: Sequence[str], file: Path) -> Invitation:
        """Create the hub, and write the invitation to ``file``.

        Nothing is written if an argument is invalid.
        """
        address = _check_hub_address(address)
        _check_names(sites)
        if self.record.exists():
            raise ValueError(
                f"{self.path} already contains a hub; add sites with fedcore invite, or "
                "choose another --hub-dir"
            )
        if self.path.exists() and (not self.path.is_dir() or any(self.path.iterdir())):
            raise ValueError(
                f"{self.path} exists and is not a hub directory; choose another --hub-dir"
            )
        federation = Federation(address=address)
        self._check_replaceable(file, federation)
        for folder in self.path, self.keys, self.jobs:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Keeps the directory out of the archive of a project around it.
        (self.path / COORDINATOR_LOCK).touch()
        self._create_keys(address)
        self._write(federation)
        return self.invite(sites, file)

    def renew(self, address: str | None, file: Path, *, new_key: bool) -> Invitation:
        """Replace the certificate, and write the new invitation to ``file``.

        The address stays unless one is given. After a crash, it is safe to repeat this.
        """
        if self.read_server() is not None:
            raise ValueError(f"the hub in {self.path} is running; stop it first")
        with self.locked():
            federation = self.read()
            address = _check_hub_address(address or federation.address)
            self._check_replaceable(file, federation)
            self.keys.mkdir(mode=0o700, exist_ok=True)
            # Whoever has stolen the hub's key has those of its jobs too. The server makes new ones.
            if new_key:
                for key in self.keys.glob("*.key"):
                    key.unlink()
            self._create_keys(address)
            self._write(federation.model_copy(update={"address": address}))
        return self.invite(federation.members, file)

    def read(self) -> Federation:
        """Return the hub's address and sites."""
        try:
            return read_hub_file(self.record, Federation)
        except OSError as error:
            raise ValueError(
                f"{self.record}: {error.strerror}; run fedcore hub init first, or pass its "
                "--hub-dir"
            ) from None
        except ValidationError:
            raise ValueError(f"{self.record} is damaged; restore it from a backup") from None

    def read_server(self) -> ServerState | None:
        """Return the state of ``fedcore hub serve``, or None if it is not running."""
        if find_process(self.path) is None:
            return None
        with suppress(OSError, ValidationError):
            return read_hub_file(self.server_state, ServerState)
        return ServerState()

    def invite(self, sites: Sequence[str], file: Path) -> Invitation:
        """Let these sites reply too, and write a new invitation to ``file``.

        Earlier invitations stay valid.
        """
        _check_names(sites)
        with self._editing() as federation:
            self._check_replaceable(file, federation)
            for name in sites:
                if name not in federation.keys:
                    former = federation.sites.get(name, HubSite())
                    federation.sites[name] = HubSite(state="invited", key=former.key)
            invitation = Invitation(
                address=federation.address,
                hub_key=public_text(coordinator_key(read_key(self.token_key))),
                certificate_authority=self.authority.read_text("ascii"),
                sites=federation.members,
            )
            if invitation.fingerprint not in federation.invitations:
                federation.invitations.append(invitation.fingerprint)
        write_atomically(file, invitation.text())
        return invitation

    def admit(self, replies: Sequence[Path], *, replace: bool = False) -> None:
        """Accept the keys in these replies, either all or none.

        ``replace`` lets a site change its key.
        """
        replied_keys: dict[str, str] = {}
        with self._editing() as federation:
            for path in replies:
                reply = Reply.read(path)
                name = reply.site
                key = reply.public_key
                _check_reply(path, reply, federation, self.path)
                if replied_keys.setdefault(name, key) != key:
                    raise ValueError(
                        f"{path} and another reply have different keys for {name}; ask the site "
                        "which one is its own"
                    )
                before = federation.sites[name].key

                # Whoever can forge a reply could take a site's place with a new key.
                if before is not None and before != key:
                    if not replace:
                        advice = (
                            "verify its fingerprint by phone, then run fedcore admit "
                            f"--replace {path}"
                        )
                        raise ValueError(f"{path} has a new key for {name}; {advice}")
                    federation.replaced_keys.append(before)
                federation.sites[name] = HubSite(state="joined", key=key)

    def remove(self, name: str) -> None:
        """Lock a site out of the hub and all its jobs."""
        with self._editing() as federation:
            if name not in federation.sites:
                raise ValueError(
                    f"{name} is not a site of this hub; its sites are {', '.join(federation.sites)}"
                )
            federation.sites[name] = HubSite(state="removed", key=federation.sites[name].key)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other commands from changing the directory, and wake the server afterwards."""
        self.read()
        if (lock := lock_file(self.path / ".edit.lock", _EDIT_SECONDS)) is None:
            raise ValueError(f"another command is changing {self.path}; try again when it finishes")
        try:
            yield
        finally:
            os.close(lock)
        server_pid = find_process(self.path)
        if server_pid is not None:
            with suppress(OSError):
                os.kill(server_pid, EDITED_SIGNAL)

    @contextmanager
    def _editing(self) -> Iterator[Federation]:
        with self.locked():
            federation = self.read()
            yield federation
            if federation != self.read():
                self._write(federation)

    def _write(self, federation: Federation) -> None:
        write_atomically(self.record, federation.model_dump_json(by_alias=True, indent=2))

    def _check_replaceable(self, file: Path, federation: Federation) -> None:
        """Raise ValueError if a file exists, and is not one of this hub's invitations."""
        if not file.exists():
            return
        with suppress(ValueError):  # it is no invitation at all
            if Invitation.read(file).fingerprint in federation.invitations:
                return
        raise ValueError(
            f"{file} exists and is not from {self.path}; move it away, or pass the --hub-dir that "
            "it is from"
        )

    def _create_keys(self, address: str) -> None:
        """Create a certificate, and the hub's key unless it exists.

        The key of the certificate authority is dropped, so it can never sign another.
        """
        from fedcore.protocol.auth.certificates import authority, issue  # slow to import

        host = urlsplit(address).hostname or ""
        names = []
        addresses = []
        try:
            addresses.append(str(ip_address(host)))
        except ValueError:
            names.append(host)
        since = datetime.now(UTC) - _CLOCK_ERROR
        signer = authority(f"FedCore hub at {host}", now=since, valid=_VALID)
        pair = issue(signer, host, dns_names=names, ip_addresses=addresses, now=since, valid=_VALID)
        create_key(self.token_key)
        write_atomically(self.tls_key, pair.key, 0o600)
        write_atomically(self.certificate, pair.certificate)
        write_atomically(self.authority, signer.certificate)


def _check_reply(path: Path, reply: Reply, federation: Federation, hub_dir: Path) -> None:
    """Raise ValueError unless a reply is from an invited site, and has a key of its own."""
    name = reply.site
    if reply.invitation not in federation.invitations:
        raise ValueError(
            f"{path} answers an invitation that is not from {hub_dir}; send {name} yours again"
        )
    if name not in federation.members:
        raise ValueError(
            f"{path} is from {name}, which is not a site of this hub; add it with "
            f"fedcore invite {name}"
        )
    if reply.public_key in federation.replaced_keys:
        raise ValueError(f"{path} has a key that was replaced; ask {name} to join with a new key")
    for other, key in federation.keys.items():
        if other != name and key == reply.public_key:
            raise ValueError(f"{name} and {other} have the same key; each site needs its own")


def _check_hub_address(address: str) -> str:
    address = check_address(address)
    parts = urlsplit(address)
    has_other_parts = parts.username or parts.query or parts.fragment or parts.path
    if parts.port == 0 or has_other_parts or not parts.netloc.isascii():
        raise ValueError(
            f'invalid address "{address}"; use https://HOST:PORT, with the host name in ASCII'
        )
    return address


def _check_names(sites: Sequence[str]) -> None:
    if not sites:
        raise ValueError("name at least one site, for example hospital-a,hospital-b,hospital-c")
    for name in sites:
        try:
            Site(name=name, indexes="0")
        except ValidationError:
            raise ValueError(
                f'invalid site name "{name}"; use up to 45 lowercase letters, digits and hyphens, '
                "like hospital-a"
            ) from None
        if sites.count(name) > 1:
            raise ValueError(f'two sites have the name "{name}"')
