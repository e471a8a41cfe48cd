"""``kubectl fedjob invite`` and ``admit``: set up a federation on a cluster, with the files of
`fedcore.federation.invitation`.
"""

from __future__ import annotations

import base64
import json
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from fedcore._util.files.sync import write_atomically
from fedcore._util.text import validation_message
from fedcore.federation.invitation import Invitation, Reply
from fedcore.jobs.kubernetes.errors import USAGE, CommandError
from fedcore.jobs.kubernetes.sites import read_sites
from fedcore.protocol.auth.certificates import CertificateError, only_certificates
from fedcore.protocol.auth.keys import show_fingerprint
from fedcore.spec import API_VERSION
from fedcore.spec.federated_site import SITE_KIND

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.jobs.kubernetes.api_client import Http
    from fedcore.jobs.kubernetes.kubectl import Kubectl

_GATEWAY = "app.kubernetes.io/name=fedcore,app.kubernetes.io/component=gateway"
_HOST = "external-dns.alpha.kubernetes.io/hostname"


def invite(
    kubectl: Kubectl, sites: Sequence[str], file: Path, address: str | None, ca_file: Path | None
) -> Invitation:
    """Write the invitation to the gateway in the namespace of ``kubectl``.

    Raises
    ------
    CommandError
        There is no gateway, access is denied, an argument is invalid, or the file holds another
        invitation.
    """
    services = json.loads(
        kubectl.run("get", "services", f"--selector={_GATEWAY}", "--output=json")
    )["items"]
    if len(services) != 1:
        advice = (
            "install FedCore with gateway.enabled=true, or name its namespace with "
            "--gateway-namespace"
        )
        raise CommandError(
            f"namespace {kubectl.namespace} has {len(services) or 'no'} gateways; {advice}", USAGE
        )
    gateway = services[0]["metadata"]
    key = base64.b64decode(
        kubectl.run("get", f"secret/{gateway['name']}", "--output=jsonpath={.data.public}")
    ).decode()
    try:
        authority = "" if ca_file is None else only_certificates(ca_file.read_bytes()).decode()
        address = address or f"https://{gateway.get('annotations', {}).get(_HOST, '')}"
        invitation = Invitation(
            address=address,
            hub_key=key,
            certificate_authority=authority,
            sites=tuple(dict.fromkeys(sites)),
        )
        if file.exists() and file.read_bytes() != invitation.text().encode():
            raise CommandError(
                (
                    f"{file} exists, and is needed to admit its replies; choose another file with "
                    "--invitation"
                ),
                USAGE,
            )
        write_atomically(file, invitation.text())
    except ValidationError as error:
        problem = error.errors()[0]
        raise CommandError(f"--{problem['loc'][0]}: {validation_message(problem)}", USAGE) from None
    except CertificateError as error:
        raise CommandError(f"--ca-file: {error}", USAGE) from None
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}", USAGE) from None
    return invitation


def read_replies(files: Sequence[Path], invitation_file: Path) -> list[Reply]:
    """Read replies. Raise `CommandError` unless each is intact and answers the invitation."""
    try:
        invitation, replies = Invitation.read(invitation_file), [Reply.read(file) for file in files]
    except ValueError as error:
        raise CommandError(str(error), USAGE) from None
    for file, reply in zip(files, replies, strict=True):
        if reply.invitation != invitation.fingerprint or reply.site not in invitation.sites:
            raise CommandError(
                (
                    f"{file} does not answer {invitation_file}; pass the one that the site "
                    "received as --invitation"
                ),
                USAGE,
            )
    if len({reply.site for reply in replies}) < len(replies):
        raise CommandError(
            "two replies are from the same site; pass only the one whose fingerprint it confirms",
            USAGE,
        )
    return replies


def admit(http: Http, kubectl: Kubectl, replies: Sequence[Reply], *, replace: bool) -> None:
    """Create a FederatedSite for each reply.

    One that exists keeps its other settings, and gets another key only with ``replace``.

    Raises
    ------
    CommandError
        Access is denied, or a key conflicts with a known one. In the latter case, nothing has
        changed.
    """
    keys = {
        one["metadata"]["name"]: one["spec"]["publicKey"]
        for one in read_sites(http, kubectl.namespace)
    }
    for reply in replies:
        if keys.get(reply.site, reply.public_key) != reply.public_key and not replace:
            advice = (
                f"confirm the fingerprint {show_fingerprint(reply.public_key)} by phone, then "
                "pass --replace"
            )
            raise CommandError(f"{reply.site} has a different key; {advice}", USAGE)
        keys[reply.site] = reply.public_key
        if twins := [
            name for name, key in keys.items() if key == reply.public_key and name != reply.site
        ]:
            raise CommandError(
                f"{reply.site} has the same key as {twins[0]}; each site must create its own", USAGE
            )
    objects = json.dumps(
        {"apiVersion": "v1", "kind": "List", "items": [*map(_federated_site, replies)]}
    )
    kubectl.run(
        "apply",
        "--server-side",
        "--force-conflicts",
        "--field-manager=kubectl-fedjob",
        "--filename=-",
        stdin=objects,
    )


def _federated_site(reply: Reply) -> dict[str, Any]:
    return {
        "apiVersion": API_VERSION,
        "kind": SITE_KIND,
        "metadata": {"name": reply.site},
        "spec": {"publicKey": reply.public_key},
    }
