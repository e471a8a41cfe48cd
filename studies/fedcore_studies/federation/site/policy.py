"""A site's policy file: its hubs, its datasets and its limits.

`admission` checks jobs against it, and `fedcore_studies.federation.site.gate` enforces it.
"""

from __future__ import annotations

import sys
from itertools import permutations
from pathlib import Path  # noqa: TC003 - pydantic reads the annotations at run time
from typing import TYPE_CHECKING, Annotated, Self, TypeVar

from pydantic import AfterValidator, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore._util.text import count
from fedcore.client.options import check_public, check_url
from fedcore.protocol.disclosure import DATASET_NAME
from fedcore_studies.federation.site.policy_datasets import SiteDataset
from fedcore_studies.sandbox.settings import LauncherSettings, SandboxSettings

if TYPE_CHECKING:
    from collections.abc import Iterator

DEFAULT_DATASET = "default"
_Command = tuple[Annotated[str, Field(min_length=1)], ...]
_Policy = TypeVar("_Policy", bound="SitePolicy")


class HubAddress(Model):
    """An organizer whose jobs the site considers."""

    url: Annotated[str, AfterValidator(check_url)]
    """Address of the hub."""
    key: Annotated[str, Field(min_length=1), AfterValidator(check_public)]
    """Public key of the hub. Approvals belong to this key, whatever the address."""
    ca_file: Path | None = None
    """CA certificates to trust for this hub instead of the system's."""
    site_key: Path | None = None
    """The site's private key for this hub, if it is not the one that the site is started with."""
    datasets: tuple[str, ...] | None = None
    """The datasets that it may ask about. If unset, all; only a site's sole hub may leave it so."""


class WorkLimits(Model):
    """Work that a job may request."""

    epochs: float = Field(sys.float_info.max, gt=0)
    """Maximum number of epochs per round."""
    min_epochs: float = Field(0.0, ge=0)
    """Minimum number of epochs per round."""
    steps: int | None = Field(None, ge=0)
    """Maximum number of steps per round, for a job with ``workload.steps``. If unset, such a job is
    allowed only if ``epochs`` is unset too. With ``minEpochs``, it is never allowed."""
    rounds: int = Field(2**53, ge=0)
    """Maximum number of rounds."""
    reply_bytes: int = Field(2**53, ge=1)
    """Maximum size of the arrays in one reply."""

    def check_work(self, epochs: float, last_round: int) -> Iterator[str]:
        """Yield the violations in an amount of work."""
        asked = f"{count(epochs, 'epoch')} in one round"
        if epochs > self.epochs:
            yield f"{asked}, at most {count(self.epochs, 'is', 'are')} allowed"
        if epochs < self.min_epochs:
            yield f"{asked}, at least {count(self.min_epochs, 'is', 'are')} required"
        if last_round > self.rounds:
            yield f"round {last_round}, at most {count(self.rounds, 'is', 'are')} allowed"

    def check_steps(self, steps: int | None) -> Iterator[str]:
        """Yield the violation in ``workload.steps``, if there is one."""
        if steps is None:
            return
        asked = f"{count(steps, 'step')} in one round"
        if self.min_epochs:
            yield f"{asked}, which may be less than limits.minEpochs"
        if self.steps is None and self.epochs < sys.float_info.max:
            yield f"{asked}, but the policy counts epochs, and has no limits.steps"
        if self.steps is not None and steps > self.steps:
            yield f"{asked}, at most {count(self.steps, 'is', 'are')} allowed"

    def check_reply(self, method: str, size_bytes: int) -> Iterator[str]:
        """Yield the violation in the size of a reply, if there is one."""
        if size_bytes > self.reply_bytes:
            yield (
                f"a reply of {size_bytes} bytes to {method}(), at most {self.reply_bytes} are "
                "allowed (replyBytes)"
            )


class Reveal(Model):
    """What workers may reveal besides weights.

    Unless the policy sets ``metrics`` or ``comparison``, a steward chooses for each study.
    """

    metrics: tuple[str, ...] = ()
    """Names of metrics that may leave the site; ``loss`` includes the training loss. A pooled
    metric leaves as its counts or sums."""
    comparison: bool = False
    """Show the organizer how the global model and the site's own model perform on the site's data
    (``evaluation.baselines``). These metrics are sent unmasked, even with secure aggregation.
    """
    round_samples_to: int = Field(1, ge=1)
    """Round reported sample counts to a multiple of this value, but never to zero."""


class SitePolicy(Model):
    """The policy file. Within its limits, a data steward decides on each study.

    Relative paths are resolved against the file.
    """

    hubs: tuple[HubAddress, ...] = ()
    """Organizers whose jobs ``fedcore site run`` considers."""
    datasets: dict[Annotated[str, Field(max_length=63, pattern=DATASET_NAME)], SiteDataset] = Field(
        {}
    )
    """The site's data, by the names that jobs use. If there is none, tasks find their data
    themselves, and the default rules apply."""
    limits: WorkLimits = WorkLimits()
    """Work that a job may request, whatever a steward approves."""
    code_reviewers: tuple[Annotated[str, Field(min_length=1, max_length=200)], ...] = ()
    """Names of the people who may approve code from a hub. If there are none, such code is
    refused."""
    separate_reviewer: bool = False
    """Require that code is reviewed by someone other than the person who approves its study."""
    sandbox: SandboxSettings = SandboxSettings()
    """How code from a hub is confined."""
    user_header: str | None = Field(None, pattern=r"^[A-Za-z0-9-]+$")
    """HTTP header in which an authenticating proxy names the console's user."""
    notify: _Command = ()
    """Command that is run when a steward is needed. It gets the message on standard input."""
    launcher: LauncherSettings | None = None
    """How code from a hub is started on another machine. If unset, it runs on this one."""
    max_jobs: int | None = Field(None, ge=1)
    """Maximum number of jobs that run at once. If unset, there is no limit."""
    reveal: Reveal = Reveal()
    """What workers may reveal besides weights."""
    audit: Path | None = None
    """The audit log, by default in the state directory."""

    @model_validator(mode="after")
    def _datasets_have_paths(self) -> Self:
        for name, dataset in self.datasets.items():
            if dataset.path is None and len(self.datasets) > 1:
                raise ValueError(f"the dataset {name} needs a path, because there are several")
        return self

    @model_validator(mode="after")
    def _hubs_have_a_scope(self) -> Self:
        if len({hub.key for hub in self.hubs}) < len(self.hubs):
            raise ValueError("two hubs have the same key; keep only the current address")
        for hub in self.hubs:
            if hub.datasets is None and len(self.hubs) > 1:
                raise ValueError(f"there are several hubs, so {hub.url} must list its datasets")
            for name in hub.datasets or ():
                if name not in self.offered_to(None):
                    raise ValueError(f"{hub.url} lists {name}, which is not under datasets")
        return self

    def find_hub(self, key: str) -> HubAddress:
        """Return the hub with this key, or raise KeyError."""
        return {hub.key: hub for hub in self.hubs}[key]

    def offered_to(self, hub: HubAddress | None) -> dict[str, SiteDataset]:
        """Return the datasets that a hub may ask about, or all of them."""
        datasets = self.datasets or {DEFAULT_DATASET: SiteDataset()}
        if hub is None or hub.datasets is None:
            return datasets
        return {name: dataset for name, dataset in datasets.items() if name in hub.datasets}

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a policy.

        Raises
        ------
        ValueError
            It cannot be read, or has a field that this version cannot enforce.
        """
        # Slow to import, and most workers have no policy.
        from fedcore.spec.loading import load_settings

        return locate_policy(load_settings(path, cls), path.absolute())


def locate_policy(policy: _Policy, file: Path) -> _Policy:
    """Return the policy of a file with absolute paths.

    Raises
    ------
    ValueError
        Two datasets share files, so that a job could evade the rules of one by naming the other.
    """

    def located(path: Path | None) -> Path | None:
        return None if path is None else file.parent / path

    datasets = {}
    for name, dataset in policy.datasets.items():
        privacy = dataset.privacy
        if privacy is not None:
            privacy = privacy.model_copy(update={"ledger": located(privacy.ledger)})
        files = {
            "path": located(dataset.path),
            "link_targets": tuple(map(located, dataset.link_targets)),
            "roster": located(dataset.roster),
        }
        datasets[name] = dataset.model_copy(update={**files, "privacy": privacy})

    paths = [(name, path.resolve()) for name, dataset in datasets.items() for path in dataset.paths]
    for (inner, inner_path), (outer, outer_path) in permutations(paths, 2):
        if inner != outer and inner_path.is_relative_to(outer_path):
            raise ValueError(
                f"{file}: the datasets {inner} and {outer} share {inner_path}; the same data "
                "must have one set of rules"
            )
    hubs = tuple(
        hub.model_copy(update={"ca_file": located(hub.ca_file), "site_key": located(hub.site_key)})
        for hub in policy.hubs
    )
    shared = {
        "read": tuple(map(located, policy.sandbox.read)),
        "devices": tuple(map(located, policy.sandbox.devices)),
    }
    sandbox = policy.sandbox.model_copy(update=shared)
    launcher = policy.launcher
    if launcher is not None:
        launcher = launcher.model_copy(update={"folder": located(launcher.folder)})
    return policy.model_copy(
        update={
            "launcher": launcher,
            "hubs": hubs,
            "datasets": datasets,
            "sandbox": sandbox,
            "audit": located(policy.audit),
        }
    )
