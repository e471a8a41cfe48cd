"""Releases that wait for a person's approval.

The console and ``fedcore site release`` both use this module.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.federation.site.gate.audit import guard_audit, write_audit
from fedcore.federation.site.records import SiteStore
from fedcore.federation.site.steward import check_name

if TYPE_CHECKING:
    from fedcore.analyses.statistics.differencing import Release
    from fedcore.analyses.statistics.release_log import ReleaseLog
    from fedcore.federation.site.records import Approval


@dataclass(frozen=True, slots=True)
class PendingRelease:
    """Statistics or a regression that a worker holds back, and the earlier releases of
    its dataset.
    """

    state_dir: Path
    log: ReleaseLog
    release: Release
    earlier: list[Release]

    @property
    def risks(self) -> list[str]:
        """A warning for each column that differs from an earlier release by only a few people."""
        return self.release.risks(self.earlier)

    def approve(self, by: str, *, force: bool = False) -> None:
        """Let it leave the site.

        Raise ValueError if ``by`` is not a name, or if there are risks and ``force`` is not set.
        """
        by = check_name(by)
        if self.risks and not force:
            raise ValueError(
                "the difference between the releases could reveal people's values; wait for more "
                "data, or accept that risk"
            )
        if (site := SiteStore(self.state_dir).read_site()) is not None and site.audit:
            audit = guard_audit(Path(site.audit), self.state_dir)
            write_audit(
                audit,
                "approved",
                release=self.release.id,
                dataset=self.log.dataset,
                by=by,
                risks=self.risks,
            )
        self.log.approve(self.release)


def release_approved(state_dir: Path, approval: Approval) -> None:
    """Let out the releases that the steward's trial has shown, unless they have a risk that the
    steward has not accepted.
    """
    # Slow to import, and many sites have no tables.
    from fedcore.analyses.statistics.release_log import ReleaseLog

    log = ReleaseLog(state_dir / "releases" / approval.dataset)
    with suppress(ValueError, OSError):  # `fedcore site release` explains it
        for release in log.pending():
            if release.id in approval.releases and set(release.risks(log.released())) <= set(
                approval.accepted_risks
            ):
                log.approve(release)


def pending_releases(state_dir: Path) -> list[PendingRelease]:
    """Return what the site's running workers wait for.

    Raise ValueError if a release log is damaged or cannot be read.
    """
    if not (state_dir / "releases").is_dir():
        return []
    # Slow to import, and many sites have no tables.
    from fedcore.analyses.statistics.release_log import ReleaseLog

    try:
        released = {log: log.released() for log in ReleaseLog.of_site(state_dir)}
        return [
            PendingRelease(state_dir, log, one, earlier)
            for log, earlier in released.items()
            for one in log.pending()
        ]
    except OSError as error:
        raise ValueError(f"cannot read the releases: {error}") from None
