"""Options of ``fedcore worker``."""

from __future__ import annotations

from pathlib import Path  # noqa: TC003 - pydantic reads the annotations
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from fedcore._util.files.data_path import data_of_worker
from fedcore._util.process.options import ProcessOptions, is_loopback
from fedcore.client.transport.proxy import find_proxy
from fedcore.protocol.messages import DEFAULT_DELTA

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.tasks.context import Context
    from fedcore.tasks.disclosure_thresholds import DatasetRules


def check_url(url: str) -> str:
    """Return a coordinator or hub URL without a trailing slash.

    Raise ValueError if it is invalid.
    """
    parts = urlsplit(url)
    if parts.scheme not in {"http", "https"} or not parts.hostname:
        raise ValueError(
            f'invalid address "{url}"; use http://HOST:PORT or https://HOST:PORT, such as '
            "http://localhost:8470"
        )
    return url.rstrip("/")


def check_encrypted(flag: str, url: str) -> None:
    """Raise ValueError if traffic to this URL could be read in transit."""
    parts = urlsplit(url)
    if parts.scheme == "http" and not is_loopback(parts.hostname or ""):
        raise ValueError(
            f"{flag} {url}: anyone on the network path could read the token and weights; use "
            "https:// (the coordinator needs --tls-cert), or --insecure if you trust the network"
        )


def check_public(text: str) -> str:
    """Return the text of a public key. Raise ValueError if it is invalid."""
    if text:
        from fedcore.protocol.auth.keys import read_public

        read_public(text)
    return text


class _Safeguards(ProcessOptions):
    """What a policy demands of a worker. docs/reference/site-policy.md describes the settings."""

    secure_aggregation: bool = False
    roster: Path | None = None
    minimum_cohort: int = 3
    members: Literal["all", "quorum"] | None = None
    clip_norm: float | None = None
    privacy_ledger: Path | None = None
    """The ledger of all jobs on the dataset. Without it, a private job has a ledger of its own."""
    epsilon_ceiling: float | None = None
    ceiling_delta: float = DEFAULT_DELTA
    ceiling_unit: Literal["record", "patient"] = "record"
    privacy_slots: int = 1
    """Number of the job's workers that share the ledger. Each adds enough noise for all of them."""


class WorkerOptions(_Safeguards):
    """Options of a worker."""

    FROM_POLICY = frozenset(_Safeguards.model_fields)
    VARIABLES: ClassVar[dict[str, str]] = {"data_dir": "FEDCORE_DATA"}
    FLAGS: ClassVar[dict[str, str]] = {"data_dir": "--data"}
    INTERNAL: ClassVar[frozenset[str]] = frozenset(
        {
            "ready_file",
            "stop_seconds",
            "drain_seconds",
            "termination_file",
            "termination_detail",
            "send_log",
            "log_dir",
            "lifeline_fd",
            "job_id",
            "temporary_state",
            "site",
            "site_key",
            "coordinator_key",
            "finish_only",
            "must_read_data",
            "fingerprint",
            "code",
            "place_seconds",
        }
    )

    coordinator: Annotated[str, AfterValidator(check_url)]
    """URL of the coordinator, http or https. HTTPS_PROXY, HTTP_PROXY and NO_PROXY are respected."""
    entrypoint: str = Field(pattern=r"^[^:\s]+(:[^:\s]+|\.py)$")
    """Callable that creates the task, as MODULE:ATTRIBUTE."""
    index: int | None = Field(None, ge=0)
    """Index among the declared workers, from 0. Without it the coordinator assigns one by name."""
    attempt: int = Field(1, ge=1)
    """Attempt number of this worker. A higher attempt replaces a lower one."""
    name: str = ""
    """Name in reports. Default: worker-INDEX, the only name that a token allows."""
    token_file: Path | None = None
    """File with this worker's token, from fedcore token. It is read at each registration, so that
    it can be renewed."""
    site: str = ""
    """Name of this site in the job, if it has its own key instead of a token."""
    site_key: Path | None = None
    """File with the private key of this site, from fedcore site join."""
    coordinator_key: Annotated[str, AfterValidator(check_public)] = ""
    """Public key of the coordinator. Required with --site."""
    policy: Path | None = None
    """Policy file that limits what this worker does and reveals, regardless of the coordinator
    (docs/reference/site-policy.md). Requires --job and --state-dir."""
    colluding: int = Field(1, ge=0)
    """With secure aggregation: number of organizations that may collude with the coordinator. The
    job may assume more. The default applies only to a site, or with --policy."""
    approve_rollback: str = Field("", pattern=r"^(\d+:\d+)?$")
    """Agree to repeat rounds that the coordinator has lost. The worker's error message gives the
    value."""
    approve_failures: int = Field(0, ge=0)
    """With --policy: agree to continue after this many failed requests. The worker's error message
    gives the value."""
    ca_file: Path | None = None
    """CA certificates to trust for https instead of the system's. They are reloaded after a
    verification failure."""
    fingerprint: str = Field("", pattern="^([0-9a-f]{64})?$")
    """SHA-256 of the only certificate to trust, instead of any certificate authority."""
    code: str = ""
    """Identifies the project's code, so that the coordinator can compare it with its own."""
    place_seconds: float = Field(80.0, ge=0)
    """How long to wait while another process is this worker. After a restart, that is the previous
    process, until the coordinator has missed three of its heartbeats."""
    insecure: bool = False
    """Send the token and weights to another machine without TLS. Anyone on the network path can
    read and modify them."""
    data_dir: Path | None = None
    """Folder or file with this worker's data. {index} is replaced by the worker's index."""
    must_read_data: bool = False
    """For fedcore evaluate: refuse a task that evaluates without asking for that directory."""
    state_dir: Path | None = None
    """Directory that preserves the task's state across restarts, in a subfolder named after the
    worker. Use one per job. Without it, the state is lost when the process exits.
    """
    temporary_state: bool = False
    """Whether the state directory is temporary and survives only restarts after a stall."""
    model_file: Path | None = None
    """Write the final model to this file when the job has ended."""
    finish_only: bool = False
    """For a site that was away when its job succeeded: download the final model and pass it to the
    task, without joining the job."""
    site_dir: Path | None = None
    """Directory that all jobs of a site share. It contains the secret of each dataset, and the
    history of masked sums."""
    job_dir: Path | None = None
    """Directory to prepend to the import path."""
    ready_file: Path | None = None
    """File that exists while the worker is registered, for the pod's readiness probe."""
    termination_file: Path | None = None
    """File for the termination message, a JSON object that describes why the worker ended."""
    termination_detail: bool = False
    """Whether that message includes the text of an exception, which may quote the data."""
    send_log: bool = False
    """Whether a worker without demands that fails sends the types and frames of its exceptions to
    the coordinator. Their text is never sent."""
    log_dir: Path | None = None
    """Directory in which a worker that fails keeps the end of its log, which may quote the data."""
    lifeline_fd: int | None = Field(None, ge=0)
    """Pipe from the parent process. When it closes, this process exits too."""
    metrics_port: int | None = Field(None, ge=0, le=65535)
    """Serve Prometheus metrics on this port; 0 picks a free port. Default: no metrics."""
    metrics_host: str = "127.0.0.1"
    """Address for that port, or :: for all interfaces, with IPv4 and IPv6."""
    job: str = ""
    """Name of the job, for the audit log, the privacy ledger and the metrics' label
    federatedjob."""
    job_id: str = ""
    """ID of the job in the site's audit log."""
    slow: float = Field(1.0, ge=1.0)
    """Slow down training by this factor, to simulate a slow machine."""
    unreachable_seconds: float = Field(600.0, gt=0)
    """How long to retry when the coordinator does not respond. The default is longer than it takes
    to move its pod to another node. A worker always finishes its training, and then keeps trying
    for at least as long as that has taken."""
    stop_seconds: float = Field(20.0, ge=0)
    """Maximum time for the task to return once it has been told to stop."""
    drain_seconds: float = Field(0.0, ge=0)
    """Time after SIGTERM in which the worker may still finish and send its work. The operator
    derives it from the pod's grace period. 0: the worker stops at once."""
    _dataset: DatasetRules | None = None
    _check_rows: Callable[[Context], bool] | None = None

    @model_validator(mode="after")
    def _site_is_complete(self) -> Self:
        # The coordinator's key comes from an offer, so a hub could leave it empty.
        identity = (self.site, self.site_key, self.coordinator_key)
        if any(identity) and not all(identity):
            raise ValueError("a site needs --site, --site-key and --coordinator-key")
        return self

    @model_validator(mode="after")
    def _policy_is_complete(self) -> Self:
        if self.policy is not None and not self.job:
            raise ValueError("--policy needs --job, the name of the job in the audit log")
        if self.policy is not None and self.state_dir is None:
            raise ValueError(
                "--policy needs --state-dir, or a restart would forget which requests the worker "
                "has answered"
            )
        return self

    @model_validator(mode="after")
    def _closed_by_default(self) -> Self:
        if not self.insecure:
            check_encrypted("--coordinator", self.coordinator)
        return self

    @model_validator(mode="after")
    def _usable_proxy(self) -> Self:
        find_proxy(self.coordinator)
        return self

    @property
    def dataset(self) -> DatasetRules | None:
        """The rules of the job's dataset. Only a policy sets them, so they have no flag."""
        return self._dataset

    def with_dataset(
        self, rules: DatasetRules, has_one_row_per_person: Callable[[Context], bool] | None = None
    ) -> Self:
        """Return a copy with these rules.

        ``has_one_row_per_person`` looks into the site's data, which the worker itself cannot read.
        """
        options = self.model_copy()
        options._dataset = rules  # noqa: SLF001 - of this class
        options._check_rows = has_one_row_per_person  # noqa: SLF001 - of this class
        return options

    def has_independent_rows(self, context: Context) -> bool:
        """Return whether each row of a task's data is known to belong to a different person."""
        if self._dataset is None or self._dataset.person is None:
            return True
        return self._check_rows is not None and self._check_rows(context)

    def find_data(self, index: int) -> Path | None:
        """Return the path of the data for the task with this index."""
        # The index comes from the coordinator, which must not choose among a site's folders.
        return self.data_dir if self.belongs_to_site else data_of_worker(self.data_dir, index)

    @property
    def belongs_to_site(self) -> bool:
        """Whether the worker has a site's policy or key."""
        return self.policy is not None or self.site_key is not None or bool(self.site)

    @property
    def has_demands(self) -> bool:
        """Whether the worker distrusts the coordinator.

        Any other worker would send its update in the clear if the job said so.
        """
        demands = (
            self.secure_aggregation,
            self.site,
            self.policy,
            self.roster,
            self.members,
            self.privacy_ledger,
        )
        return any(demands) or "colluding" in self.model_fields_set

    @property
    def may_send_log(self) -> bool:
        """Whether the frames of an error leave this worker."""
        trusts_coordinator = not (self.has_demands or self.belongs_to_site)
        return self.send_log and trusts_coordinator and self.token_file is not None

    @property
    def display_name(self) -> str:
        """Name that the worker registers with."""
        return self.name or ("worker" if self.index is None else f"worker-{self.index}")
