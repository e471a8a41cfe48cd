"""What the API server's response to a dry run or a creation means, such as an exceeded quota."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from fedcore_operator.api.conditions import Reason
from fedcore_operator.api.kueue import KUEUE_API_VERSION, QUEUE_LABEL
from fedcore_operator.controller.observation import DryRunResult


@dataclass(frozen=True, slots=True)
class ApiStatus:
    """Outcome of a request to the API server."""

    code: int
    """HTTP status; 0 if the server did not answer."""
    message: str = ""
    causes: tuple[str, ...] = ()
    """Reasons in ``details.causes``."""


def dry_run_result(status: ApiStatus, kind: str = "Pod") -> DryRunResult | None:
    """Interpret the outcome of the dry run of a pod, or of another kind of object.

    Return None if it is inconclusive and must be repeated.
    """
    match status.code:
        case code if 200 <= code < 300 or code == 409:
            # With 409, the name is taken; creating the object finds out by whom.
            return DryRunResult(Reason.VALID)
        case 400 if "does not support dry run" in status.message:
            # A webhook with side effects.
            return DryRunResult(Reason.VALID_NOT_DRY_RUN, status.message)
        case _ if _is_forbidden(status):
            return DryRunResult(Reason.POD_FORBIDDEN, status.message)
        case _ if _is_unknown_kind(status) and kind == "Workload":
            remedy = f"install Kueue, or remove the label {QUEUE_LABEL} to run without a queue"
            return DryRunResult(
                Reason.NO_KUEUE, f"the cluster has no {KUEUE_API_VERSION}; {remedy}"
            )
        case _ if _is_unknown_kind(status):  # all other kinds are built into Kubernetes
            remedy = "install scheduler-plugins, or unset the chart's jobs.gangScheduler"
            return DryRunResult(
                Reason.NO_GANG_SCHEDULER,
                f"the cluster has no podgroups.scheduling.x-k8s.io; {remedy}",
            )
        case 400 | 422:
            return DryRunResult(Reason.INVALID_POD_TEMPLATE, status.message)
        case _:
            return None


def _is_unknown_kind(status: ApiStatus) -> bool:
    """Return whether a CRD is missing.

    The answer to a creation in a namespace that is gone has the same code, but names the namespace.
    """
    return status.code == 404 and (
        "page not found" in status.message
        or "could not find the requested resource" in status.message
    )


def _is_forbidden(status: ApiStatus) -> bool:
    """Return whether a quota or policy forbids an object, or a webhook does not respond.

    All of these may be temporary.
    """
    # Policies and webhooks may refuse with any code. The default is 422 for a CEL policy and 400
    # for a webhook.
    denied = "denied request" in status.message or "denied the request" in status.message
    return (
        denied
        or status.code == 403
        or (status.code == 500 and "failed calling webhook" in status.message)
    )


class CreateResult(Enum):
    """Result of creating an object."""

    CREATED = auto()
    ALREADY_CREATED = auto()
    """An earlier reconcile created it, and was interrupted after that."""
    REFUSED = auto()
    """By a quota, an admission policy, a webhook that does not answer, or for something in the
    template that the dry run could not see."""
    NAME_TAKEN = auto()
    """The name is taken by an object that does not belong to a job of this name."""
    TRY_AGAIN = auto()
    """The object has just changed, or Kubernetes is deleting it with an earlier job."""
    NAMESPACE_GONE = auto()
    """The namespace is being deleted: nothing is left to do."""
    UNAVAILABLE = auto()
    """The API server is overloaded or has failed."""


def create_result(status: ApiStatus) -> CreateResult:
    """Return what the outcome of a creation means, given that only the job uses the name."""
    match status.code:
        case code if 200 <= code < 300:
            return CreateResult.CREATED
        case 409:
            return CreateResult.ALREADY_CREATED
        case 403 if "NamespaceTerminating" in status.causes:
            return CreateResult.NAMESPACE_GONE
        case code if code in {400, 422} or _is_forbidden(status) or _is_unknown_kind(status):
            return CreateResult.REFUSED
        case 404:
            return CreateResult.NAMESPACE_GONE
        case _:
            return CreateResult.UNAVAILABLE


def error_class(code: int) -> str:
    """Return the label of a failed request in ``fedcore_operator_reconcile_errors_total``."""
    match code:
        case 0:
            return "timeout"
        case 429:
            return "throttled"
        case _:
            return "api"
