"""Which pods belong to a job, and whether what they report is believed.

A pod can end its job, and anyone who may create pods can forge labels and owner references. So the
operator signs each pod that it creates.
"""

from __future__ import annotations

import hmac
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore_operator.api.names import SIGNATURE_ANNOTATION
from fedcore_operator.controller.observation import parse_pod

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore_operator.controller.observation import JobPod


def parse_signed_pod(raw: Mapping[str, Any], job_uid: str, expected: str) -> JobPod | None:
    """Parse a pod that should have the ``expected`` signature; None if it is not the job's."""
    signature = raw["metadata"].get("annotations", {}).get(SIGNATURE_ANNOTATION)
    pod = parse_pod(raw, job_uid)
    if pod is None or signature is None:
        return None
    if hmac.compare_digest(signature.encode(), expected.encode()):
        return pod

    # The pod was created before the operator's token key was replaced, or it is forged. Nothing
    # that it says counts. It is deleted, and its end is a disruption, which uses up no restart.
    return replace(
        pod,
        has_old_authority=True,
        exit=None,
        init_exit=None,
        ready=False,
        ip="",
        certificates="",
        reason="NewAuthority",
        message="the operator's token key has changed",
    )
