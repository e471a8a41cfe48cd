"""Compare a round with that of another checkout of FedCore: ``python -m bench against CHECKOUT``.

Only the coordinator and the workers come from the other checkout. The task, the measurement and
the installed packages are the same for both.
"""

from __future__ import annotations

import tempfile
from typing import TYPE_CHECKING, Any

from bench.harness.checkouts import using_checkout
from bench.harness.figures import summarize, tell
from bench.harness.job import ROOT, make_certificate
from bench.rounds.overhead import rounds_for, run_rounds

if TYPE_CHECKING:
    from pathlib import Path


def measure_against(
    other: Path, workers: int, megabytes: float, *, tls: bool, rounds: int | None, repeats: int
) -> dict[str, Any]:
    """Alternate between the checkouts, and return the ratios of this one to the other."""
    count = rounds or rounds_for(megabytes)

    def run(checkout: Path) -> dict[str, float]:
        with tempfile.TemporaryDirectory() as folder, using_checkout(checkout):
            certificate = make_certificate(folder) if tls else None
            return run_rounds(workers, megabytes, count, certificate)

    pairs = []
    for repeat in range(repeats):
        # Take turns at going first.
        if repeat % 2:
            ours = run(ROOT)
            theirs = run(other)
        else:
            theirs = run(other)
            ours = run(ROOT)
        tell(f"against: {ours['round_s']:.4f} s, the other checkout {theirs['round_s']:.4f} s")
        comparison = {
            "round_ratio": ours["round_s"] / theirs["round_s"],
            "cpu_ratio": ours["cpu_s"] / theirs["cpu_s"],
            "memory_ratio": ours["peak_rss_mb"] / theirs["peak_rss_mb"],
            "round_s": ours["round_s"],
            "other_s": theirs["round_s"],
        }
        pairs.append(comparison)
    setup = {"workers": workers, "mb": megabytes, "tls": tls, "repeats": repeats, "rounds": count}
    return setup | summarize(pairs)
