"""The commands that measure rounds with slow disks."""

from typing import Annotated

import typer

from bench.harness.figures import report
from bench.harness.options import (
    JobKind,
    LinkMbit,
    Megabytes,
    OtherCheckout,
    Repeats,
    Rounds,
    RoundTripMs,
    Sites,
    TimeoutSeconds,
    TrainSeconds,
)

app = typer.Typer()

DiskRate = Annotated[float, typer.Option(min=0, help="MB/s of each disk; 0 sets no limit.")]
MemoryLimit = Annotated[
    int, typer.Option(min=0, help="The coordinator's memory with its page cache; 0 sets no limit.")
]


@app.command()
def disk(
    kind: JobKind = "plain",
    *,
    workers: Sites = 4,
    mb: Megabytes = 200,
    rate: DiskRate = 125,
    limit_mb: MemoryLimit = 300,
    mbit: Annotated[
        float, typer.Option(min=0, help="Mbit/s of each worker's link; 0 for loopback.")
    ] = 0,
    rtt_ms: RoundTripMs = 20,
    rounds: Rounds = 2,
    repeats: Repeats = 3,
    checkout: OtherCheckout = None,
    timeout_s: TimeoutSeconds = 1200,
) -> None:
    """Measure a round whose coordinator has a slow disk and little memory. Needs root."""
    from bench.disks.coordinator_disk import measure_coordinator_disk
    from bench.disks.hardware import Hardware
    from bench.emulation.comparison import Comparison
    from bench.emulation.workload import Workload

    workload = Workload(kind=kind, sites=workers, mb=mb, train_s=0, rounds=rounds)
    hardware = Hardware(disk_mb_per_s=rate, limit_mb=limit_mb, mbit=mbit, rtt_ms=rtt_ms)
    report(measure_coordinator_disk(workload, hardware, Comparison(checkout, repeats, timeout_s)))


@app.command()
def timeline(
    kind: JobKind = "plain",
    *,
    sites: Sites = 2,
    mb: Megabytes = 200,
    rate: DiskRate = 125,
    limit_mb: MemoryLimit = 300,
    mbit: LinkMbit = 1000,
    rtt_ms: RoundTripMs = 20,
    train_s: TrainSeconds = 30,
    evaluate_s: Annotated[float, typer.Option(min=0, help="Seconds of each evaluation.")] = 0,
    checkpoint_s: Annotated[int, typer.Option(min=1, help="task.checkpointSeconds.")] = 15,
    rounds: Rounds = 2,
    repeats: Repeats = 3,
    checkout: OtherCheckout = None,
    timeout_s: TimeoutSeconds = 1200,
) -> None:
    """Show how long a script with AdamW idles, with slow disks and long links. Needs root."""
    from bench.disks.hardware import Hardware
    from bench.disks.timeline import ScriptTimes, measure_timeline
    from bench.emulation.comparison import Comparison
    from bench.emulation.workload import Workload

    workload = Workload(kind=kind, sites=sites, mb=mb, train_s=train_s, rounds=rounds)
    script = ScriptTimes(evaluate_s=evaluate_s, checkpoint_s=checkpoint_s)
    hardware = Hardware(disk_mb_per_s=rate, limit_mb=limit_mb, mbit=mbit, rtt_ms=rtt_ms)
    report(measure_timeline(workload, script, hardware, Comparison(checkout, repeats, timeout_s)))


@app.command()
def bottlenecks(kind: JobKind = "plain", *, timeout_s: TimeoutSeconds = 1200) -> None:
    """Check that `fedcore why` names a slow link, evaluation and slow disks. Needs root."""
    from bench.disks.bottlenecks import measure_bottlenecks

    report(measure_bottlenecks(kind, timeout_s))
