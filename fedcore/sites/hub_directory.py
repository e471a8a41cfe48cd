"""The organizer's side of an invitation: a directory with the hub's keys, its certificate and its job."""

from __future__ import annotations

import copy
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from pydantic import ValidationError

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.strict_model import Model
from fedcore._util.files.sync import write_atomically
from fedcore._util.process.options import is_loopback
from fedcore.protocol.auth.certificates import CertificateError, authority, issue, only_certificates
from fedcore.protocol.auth.keys import coordinator_key, public_text, read_public
from fedcore.protocol.auth.tokens import create_key, read_key
from fedcore.sites.invitation import Invitation, Reply, check_address
from fedcore.sites.same_code import read_code
from fedcore.spec.loading import InvalidJobError, check_draft, dump_yaml, parse_job, read_job

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.spec import Site
    from fedcore.spec.loading import Draft

_VALID = timedelta(days=3650)
"""Validity of the hub's certificate, chosen to outlast any study. That is safe because only this hub's sites trust it, and they check the
hub's key too.
"""
_CLOCK_ERROR = timedelta(days=2)
"""How far a site's clock may be behind."""


class _Record(Model):
    """The hub's record of its address and of the invitations that it has issued."""

    address: str
    gateway_key: str
    project: str
    """Folder of the job file, from which a strategy is imported."""
    invitations: tuple[str, ...]
    """Fingerprints of the invitations that were issued."""


class HubDirectory:
    """The directory of one hub. Its methods raise ValueError with a message for the organizer."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.job = path / "job.yaml"
        """The job with the sites' keys, which the coordinator reads."""
        self._record, self._token_key = path / "hub.json", path / "token.key"
        self._authority, self._certificate, self._tls_key = path / "ca.pem", path / "tls.pem", path / "tls.key"

    def invite(
        self,
        draft: Draft,
        project: Path,
        address: str,
        sites: Sequence[str] = (),
        *,
        gateway_key: str = "",
        ca_file: Path | None = None,
        update: bool = False,
    ) -> Invitation:
        """Create the hub's directory, and write the invitation to the working directory. Nothing is written if an argument is invalid.

        Parameters
        ----------
        draft, project
            The job, and the folder of its file. Sites must have the code that is found there.
        address : str
            Where the sites reach the hub.
        sites : sequence of str
            Names of the sites, which get one slot each and replace the job's workers. If empty, the job must list its sites.
        gateway_key, ca_file
            Public key and certificate authority of a cluster's gateway. Without them, the coordinator is the hub and gets new ones.
        update : bool
            Replace the job of an existing hub, and keep all keys.

        Raises
        ------
        InvalidJobError
            The job is invalid.
        """
        address = check_address(address)
        parts = urlsplit(address)
        if parts.port == 0 or parts.username or parts.query or parts.fragment or not (parts.hostname or "").isascii():
            raise ValueError(f'invalid address "{address}"; use https://HOST:PORT, with the host name in ASCII')
        if gateway_key:
            read_public(gateway_key)
        elif ca_file is not None:
            raise ValueError("--ca-file needs --gateway-key; a hub on this machine gets its own certificate authority")
        trusted = "" if ca_file is None else _read_certificates(ca_file)
        data = _with_code(_with_sites(draft, sites), project)
        file = Path(f"{data['metadata']['name']}.invitation")
        earlier = self._check_existing(file, address, gateway_key, update=update)
        served = self._to_serve(data, project, keep_sites=earlier is not None, on_cluster=bool(gateway_key))
        with _writing():
            self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not gateway_key:
                if earlier is None:
                    self._create_keys(parts.hostname or "")
                trusted = _read_certificates(self._authority)
            key = gateway_key or public_text(coordinator_key(read_key(self._token_key)))
            invitation = Invitation(address=address, hub_key=key, certificate_authority=trusted, job=_to_send(data))
            issued = tuple(dict.fromkeys([*(() if earlier is None else earlier.invitations), invitation.fingerprint]))
            record = _Record(address=address, gateway_key=gateway_key, project=str(project.absolute()), invitations=issued)
            write_atomically(self.job, dump_yaml(served))
            write_atomically(self._record, record.model_dump_json(by_alias=True, indent=2))
            write_atomically(file, invitation.text())
        return invitation

    def admit(self, replies: Sequence[Path], *, replace: bool = False) -> tuple[Site, ...]:
        """Add the keys in these replies to the job, either all or none, and return its sites. ``replace`` lets a site change its key."""
        record, data = self._read_record(), self._read_job()
        sites = {site["name"]: site for site in data["spec"]["workers"].get("sites", ())}
        before, given = copy.deepcopy(data), dict[str, str]()
        for path in replies:
            reply = Reply.read(path)
            if reply.invitation not in record.invitations:
                raise ValueError(f"{path} answers an invitation that is not from {self._path}; send {reply.site} yours again")
            if reply.site not in sites:
                raise ValueError(f"{path} is from {reply.site}, which is not a site of {self.job}")
            if given.setdefault(reply.site, reply.public_key) != reply.public_key:
                raise ValueError(f"{path} and another reply have different keys for {reply.site}; ask the site which one is its own")
            if sites[reply.site].get("publicKey") not in {None, reply.public_key} and not replace:
                raise ValueError(f"{path} has a new key for {reply.site}; verify its fingerprint by phone, then pass --replace")
            sites[reply.site]["publicKey"] = reply.public_key
        for name, key in given.items():
            if twin := next((other for other, site in sites.items() if other != name and site.get("publicKey") == key), None):
                raise ValueError(f"{name} and {twin} have the same key; each site needs its own")
        if data != before:
            with _writing():
                write_atomically(self.job, dump_yaml(data))
        return parse_job(data, str(self.job)).spec.workers.sites

    def coordinator_options(self) -> tuple[list[str], dict[str, str]]:
        """Return the arguments of ``fedcore coordinator`` for this hub, and defaults for its environment."""
        record = self._read_record()
        if record.gateway_key:
            raise ValueError(f"this hub is a cluster's gateway; start the job with kubectl apply -f {self.job}")
        if missing := [site["name"] for site in self._read_job()["spec"]["workers"].get("sites", ()) if not site.get("publicKey")]:
            raise ValueError(f"no reply from {', '.join(missing)} yet; pass the files that fedcore site join has written there")
        parts = urlsplit(record.address)
        variables = {"FEDCORE_PORT": str(parts.port or 443), "FEDCORE_JOB_DIR": record.project}
        if is_loopback(host := parts.hostname or ""):
            variables["FEDCORE_HOST"] = "127.0.0.1" if host == "localhost" else host
        files = {"job": self.job, "token-key": self._token_key, "tls-cert": self._certificate, "tls-key": self._tls_key}
        return [f"--{flag}={file}" for flag, file in files.items()], variables

    def _check_existing(self, invitation: Path, address: str, gateway_key: str, *, update: bool) -> _Record | None:
        """Return the record of the hub that is updated, or None for a new one. Refuse to overwrite anything else."""
        if not self._record.exists():
            if self._path.exists() and (not self._path.is_dir() or any(self._path.iterdir())):
                raise ValueError(f"{self._path} exists and is not the directory of a hub; choose another --hub-dir")
            if invitation.exists():
                raise ValueError(f"{invitation} exists and is not from {self._path}; move it away, or pass the --hub-dir that it is from")
            return None
        if not update:
            raise ValueError(f"{self._path} has a hub already; pass --update to replace its job, or choose another --hub-dir")
        record = self._read_record()
        if (urlsplit(record.address).hostname, record.gateway_key) != (urlsplit(address).hostname, gateway_key):
            raise ValueError(f"the keys in {self._path} are for {record.address}; another host or gateway needs another --hub-dir")
        return record

    def _to_serve(self, data: dict[str, Any], project: Path, *, keep_sites: bool, on_cluster: bool) -> dict[str, Any]:
        """Return the job that the hub serves. With ``keep_sites``, carry over the sites' keys and suspensions from the previous job."""
        served = copy.deepcopy(data)
        task = served["spec"]["task"]
        if task.get("initialWeights") and not on_cluster and "://" not in task["initialWeights"]:
            task["initialWeights"] = str(project.absolute() / task["initialWeights"])
        known = {site["name"]: site for site in self._read_job()["spec"]["workers"].get("sites", ())} if keep_sites else {}
        for site in served["spec"]["workers"]["sites"]:
            site |= {name: value for name, value in known.get(site["name"], {}).items() if name in {"publicKey", "suspended"} - site.keys()}
        return served

    def _create_keys(self, host: str) -> None:
        """Create the token key and the certificate. The key of the certificate authority is dropped, so it can never sign another."""
        try:
            names, addresses = [], [str(ip_address(host))]
        except ValueError:
            names, addresses = [host], []
        since = datetime.now(UTC) - _CLOCK_ERROR
        signer = authority(f"FedCore hub at {host}", now=since, valid=_VALID)
        pair = issue(signer, host, dns_names=names, ip_addresses=addresses, now=since, valid=_VALID)
        create_key(self._token_key)
        write_atomically(self._tls_key, pair.key, 0o600)
        write_atomically(self._certificate, pair.certificate)
        write_atomically(self._authority, signer.certificate)

    def _read_record(self) -> _Record:
        try:
            return _Record.model_validate_json(self._record.read_bytes())
        except OSError as error:
            raise ValueError(f"{self._record}: {error.strerror}; run fedcore site invite first, or pass its --hub-dir") from None
        except ValidationError:
            raise ValueError(f"{self._record} is damaged") from None

    def _read_job(self) -> dict[str, Any]:
        try:
            draft = read_job(self.job)
            check_draft(draft)
        except InvalidJobError as error:
            raise ValueError(str(error)) from None
        return dict(draft.data)


@contextmanager
def _writing() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ValueError(f"cannot write {error.filename or 'the files of the hub'}: {error.strerror}") from None


def _read_certificates(path: Path) -> str:
    try:
        return only_certificates(path.read_bytes()).decode()
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None
    except CertificateError as error:
        raise ValueError(f"{path} {error}") from None


def _with_sites(draft: Draft, names: Sequence[str]) -> Draft:
    spec = draft.data.get("spec") if isinstance(draft.data, dict) else None
    if names and isinstance(spec, dict) and isinstance(workers := spec.setdefault("workers", {}), dict):
        if workers.get("sites"):
            raise ValueError(f"{draft.source} lists its sites already; leave out --sites")
        workers |= {"replicas": len(names), "sites": [{"name": name, "indexes": str(index)} for index, name in enumerate(names)]}
    return draft


def _with_code(draft: Draft, project: Path) -> dict[str, Any]:
    """Return the job with the checksums of its code and its start file, if they are in the project."""
    spec = check_draft(draft).spec
    if not spec.workers.sites:
        raise ValueError(f"{draft.source} has no sites; name them, for example with --sites hospital-a,hospital-b,hospital-c")
    data: dict[str, Any] = draft.data
    entrypoint = spec.task.worker_entrypoint
    if files := read_code(entrypoint, project, spec.workers.code.may_differ):
        data["spec"]["workers"]["code"] = {**(data["spec"]["workers"].get("code") or {}), "files": files}
    if spec.task.initial_weights and (start := project / spec.task.initial_weights).is_file():
        data["spec"]["task"]["initialWeightsSha256"] = spec.task.initial_weights_sha256 or hash_file(start)
    return data


def _to_send(data: dict[str, Any]) -> dict[str, Any]:
    """Return the job for the invitation, without the organizer's deployment settings. A pod template may even contain a password."""
    spec = {name: value for name, value in data["spec"].items() if name != "coordinator"}
    spec["workers"] = {name: value for name, value in spec["workers"].items() if name not in {"template", "data"}}
    return {**data, "metadata": {"name": data["metadata"]["name"]}, "spec": spec}
