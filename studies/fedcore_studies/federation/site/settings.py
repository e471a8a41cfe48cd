"""Options of ``fedcore site run``."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.client.options import check_encrypted
from fedcore.protocol.auth.keys import public_text, read_site_key
from fedcore_studies.federation.site.gate.audit import AUDIT
from fedcore_studies.federation.site.policy import SitePolicy
from fedcore_studies.sandbox.settings import JobLauncher, LauncherSettings

if TYPE_CHECKING:
    from fedcore._util.files.guarded_path import GuardedPath


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """Where a site's files are. All paths are absolute."""

    key: Path
    """Private key of the site, in a file that is named after it."""
    policy: Path
    state_dir: Path
    insecure: bool = False

    @property
    def site(self) -> str:
        """Name of the site."""
        return self.key.stem

    @property
    def shared_name(self) -> str:
        """Name of the site's own folder in that of a launcher. It deletes what it finds there."""
        return f"fedcore-{self.site}"

    def read_public_keys(self, policy: SitePolicy) -> dict[str, str]:
        """Return the site's public key at each hub, by the hub's key, or raise ValueError."""
        keys = {
            hub.key: public_text(read_site_key(hub.site_key or self.key)) for hub in policy.hubs
        }
        # A hub can have the site answer any challenge, including one that it relays from another.
        if len(set(keys.values())) < len(keys):
            raise ValueError(
                "two hubs know this site by the same key, so one could pose as the site to the "
                "other; remove one from the policy, and join it again"
            )
        return keys

    def list_private_paths(self) -> tuple[Path, ...]:
        """Return the site's own files and all its datasets, or raise ValueError."""
        policy = self.read_policy()
        paths = [self.key, self.policy, self.state_dir, policy.audit]
        paths += [hub.site_key for hub in policy.hubs]
        if policy.launcher is not None:
            paths.append(self.locate_launcher(policy.launcher).shared_dir)
        for dataset in policy.datasets.values():
            paths += [*dataset.paths, dataset.privacy.ledger if dataset.privacy else None]
        return tuple(path for path in paths if path is not None)

    def locate_launcher(self, launcher: LauncherSettings) -> JobLauncher:
        """Return the policy's launcher with this site's folders."""
        return JobLauncher(
            command=launcher.command,
            idle_seconds=launcher.idle_seconds,
            site_dir=self.state_dir,
            shared_dir=launcher.folder / self.shared_name,
        )

    def locate_code(self, folder: GuardedPath, policy: SitePolicy | None) -> GuardedPath:
        """Return where a job with this folder has its project and its copy of the data."""
        if policy is None or policy.launcher is None:
            return folder
        return self.locate_launcher(policy.launcher).mirror(folder)

    def read_policy(self) -> SitePolicy:
        """Return the policy with the default paths filled in, or raise ValueError."""
        policy = SitePolicy.read(self.policy)
        if not self.insecure:
            for hub in policy.hubs:
                check_encrypted("the hub", hub.url)
        datasets = dict(policy.offered_to(None))
        default_path = os.environ.get("FEDCORE_DATA")
        for name, dataset in datasets.items():
            if dataset.path is None and default_path:
                datasets[name] = dataset.model_copy(update={"path": Path(default_path).absolute()})
        audit = policy.audit or self.state_dir / AUDIT
        return policy.model_copy(update={"datasets": datasets, "audit": audit})
