"""The commands that measure transfers."""

from pathlib import Path
from typing import Annotated, Literal

import typer

from bench.harness.figures import report
from bench.harness.options import (
    JobKind,
    LinkMbit,
    MaskedWorkers,
    Megabytes,
    OtherCheckout,
    Repeats,
    Rounds,
    RoundTripMs,
    Secure,
    Seeds,
    Sites,
    TimeoutSeconds,
    Tls,
    TrainSeconds,
    Workers,
    python_with,
)

app = typer.Typer()

LossPercent = Annotated[float, typer.Option(min=0, max=50, help="Lost packets, in each direction.")]


@app.command()
def wire(*, workers: Workers = 2, mb: Megabytes = 10, tls: Tls = False) -> None:
    """Compare the transferred bytes with the size of the weights."""
    from bench.network.wire import measure_wire

    report(measure_wire(workers, mb, tls=tls))


@app.command()
def lora(workers: Workers = 2) -> None:
    """Count the transferred bytes of BERT with LoRA. Needs transformers and peft."""
    from bench.network.lora import measure_lora

    report(measure_lora(workers))


@app.command()
def resume(
    *,
    mb: Megabytes = 300,
    break_mb: Annotated[float, typer.Option(min=0, help="MB between two breaks; 0 for none.")] = 20,
    nginx: Annotated[
        bool, typer.Option("--nginx", help="Upload through nginx, with its default limit of 1 MB.")
    ] = False,
) -> None:
    """Compare the uploaded bytes over a breaking link with those over a reliable one."""
    from bench.network.resume import measure_resume

    report(measure_resume(mb, break_mb, nginx=nginx))


@app.command()
def latency(
    *,
    workers: MaskedWorkers = 4,
    mb: Megabytes = 0.01,
    round_trip_ms: RoundTripMs = 50,
    secure: Secure = True,
    rounds: Rounds = 8,
    repeats: Repeats = 3,
) -> None:
    """Time a small round over links with and without a delay."""
    from bench.network.latency import measure_latency

    report(
        measure_latency(workers, mb, round_trip_ms, secure=secure, rounds=rounds, repeats=repeats)
    )


@app.command()
def slow_link(
    model: Annotated[
        Literal["transformer", "adapter"], typer.Option(help="The shapes of the tensors.")
    ] = "transformer",
    mb: Megabytes = 100,
    rounds: Rounds = 3,
) -> None:
    """Time masked rounds at 100 Mbit/s, with and without compression."""
    from bench.network.slow_link import measure_slow_link

    report(measure_slow_link(model, mb, rounds))


@app.command()
def network(
    *,
    mb: Megabytes = 20,
    mbit: LinkMbit = 100,
    rtt_ms: RoundTripMs = 80,
    loss_percent: LossPercent = 0.1,
    congestion_control: Annotated[
        str, typer.Option(help="The default of the route. A process may ask for another.")
    ] = "cubic",
    locked: Annotated[
        bool, typer.Option("--locked", help="Refuse a process that asks for another.")
    ] = False,
    streams: Annotated[
        int, typer.Option(min=0, help="Also time one plain TCP stream, and so many; 0 for neither.")
    ] = 8,
    flower: Annotated[Path | None, python_with("flwr, to time its round too")] = None,
    rounds: Rounds = 2,
    repeats: Repeats = 3,
    checkout: OtherCheckout = None,
    timeout_s: TimeoutSeconds = 1200,
) -> None:
    """Measure download and upload over a long link that loses packets. Needs root."""
    from bench.emulation.comparison import Comparison
    from bench.emulation.link_carrier import LinkShape
    from bench.emulation.long_links import Route
    from bench.network.throughput import Peers, measure_throughput, one_site

    link = LinkShape(down_mbit=mbit, up_mbit=mbit, rtt_ms=rtt_ms, loss_percent=loss_percent)
    comparison = Comparison(checkout, repeats, timeout_s)
    route = Route(congestion_control, is_locked=locked)
    peers = Peers(streams, flower and flower.absolute())
    report(measure_throughput(one_site(mb, rounds), link, route, peers, comparison))


@app.command()
def network_hub(
    *,
    mb: Megabytes = 20,
    mbit: LinkMbit = 100,
    rtt_ms: RoundTripMs = 80,
    loss_percent: LossPercent = 0.1,
    rounds: Rounds = 2,
    repeats: Repeats = 3,
    timeout_s: TimeoutSeconds = 1200,
) -> None:
    """Measure the same between a hub and a site, with BBR and without. Needs root."""
    from bench.emulation.link_carrier import LinkShape
    from bench.network.hub_throughput import measure_hub_throughput
    from bench.network.throughput import one_site

    link = LinkShape(down_mbit=mbit, up_mbit=mbit, rtt_ms=rtt_ms, loss_percent=loss_percent)
    report(measure_hub_throughput(one_site(mb, rounds), link, repeats, timeout_s))


@app.command()
def many_sites(
    kind: JobKind = "plain",
    *,
    sites: Sites = 16,
    mb: Megabytes = 4,
    down_mbit: LinkMbit = 4,
    up_mbit: LinkMbit = 4,
    shared_mbit: Annotated[
        float, typer.Option(min=0, help="Mbit/s of the coordinator's own line; 0 sets no limit.")
    ] = 0,
    rtt_ms: RoundTripMs = 80,
    train_s: TrainSeconds = 10,
    rounds: Rounds = 2,
    repeats: Repeats = 3,
    checkout: OtherCheckout = None,
    timeout_s: TimeoutSeconds = 1200,
) -> None:
    """Compare a round of many sites with what their slow links allow. Needs root."""
    from bench.emulation.comparison import Comparison
    from bench.emulation.link_carrier import LinkShape
    from bench.emulation.workload import Workload
    from bench.network.many_sites import measure_many_sites

    workload = Workload(kind=kind, sites=sites, mb=mb, train_s=train_s, rounds=rounds)
    link = LinkShape(down_mbit=down_mbit, up_mbit=up_mbit, rtt_ms=rtt_ms, shared_mbit=shared_mbit)
    report(measure_many_sites(workload, link, Comparison(checkout, repeats, timeout_s)))


@app.command()
def compression(
    case: Annotated[
        Literal["digits-4", "digits-30", "batchnorm", "lora"],
        typer.Argument(help="What to train. lora needs transformers and peft."),
    ],
    seeds: Seeds = 3,
) -> None:
    """Compare the accuracy of a masked job with and without compression."""
    from bench.network.compression import measure_compression

    report(measure_compression(case, seeds))


@app.command()
def diloco(
    rounds: Annotated[
        int | None, typer.Option(min=1, help="Number of rounds.", show_default="the template's")
    ] = None,
) -> None:
    """Compare DiLoCo's loss and traffic with one worker and with data-parallel training."""
    from bench.network.diloco import measure_diloco

    report(measure_diloco(rounds))
