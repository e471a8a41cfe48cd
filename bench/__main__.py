"""Benchmarks: ``python -m bench NAME``. Each measures FedCore against a control in the same run.

The result is a JSON object on stdout, progress is on stderr. ``python -m bench NAME --help`` lists
the options.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.against import measure_against
from bench.analysis import measure_analysis
from bench.codec_memory import measure_codec_memory
from bench.compression import CASES, measure_compression
from bench.federation.approvals import measure_approvals
from bench.federation.kills import measure_federation
from bench.heart import measure_heart
from bench.large_table import measure_large_table
from bench.latency import measure_latency
from bench.line_coverage import measure_coverage
from bench.masks import measure_masks
from bench.memory import measure_memory, measure_soak
from bench.resume import measure_resume
from bench.round import measure_round
from bench.sandbox import measure_sandbox
from bench.scale import measure_scale
from bench.script_memory import measure_script_memory
from bench.slow_link import measure_slow_link
from bench.soak.study import measure_study
from bench.start import measure_start
from bench.stragglers.measure import Comparison, measure_stragglers
from bench.stragglers.sites import SCENARIOS
from bench.stragglers.virtual import RULES
from bench.surface import measure_surface
from bench.table import write_table
from bench.wire import measure_wire

if TYPE_CHECKING:
    from collections.abc import Sequence


def parser() -> argparse.ArgumentParser:  # noqa: PLR0915
    top = argparse.ArgumentParser(
        prog="python -m bench", description="Measure FedCore against a control in the same run."
    )
    benches = top.add_subparsers(dest="bench", required=True)

    one = benches.add_parser(
        "round", help="duration of a round, relative to one over plain HTTP or raw TLS"
    )
    _size(one, workers=4, mb=10.0)
    one.add_argument("--tls", action="store_true", help="use TLS, also in the control")
    one.add_argument(
        "--repeats", type=int, default=5, help="number of pairs of job and control (5)"
    )
    one.add_argument(
        "--rounds",
        type=int,
        help="number of measured rounds; by default enough for about two seconds",
    )

    memory = benches.add_parser(
        "memory", help="peak memory of the coordinator; with --minutes, its growth"
    )
    memory.add_argument(
        "--workers",
        type=int,
        nargs="+",
        default=None,
        help="numbers of workers (4 16 64; with --minutes 16)",
    )
    memory.add_argument("--mb", type=float, help="size of the model in MB (100; with --minutes 1)")
    memory.add_argument("--minutes", type=float, help="duration of the run")

    soak = benches.add_parser(
        "soak", help="a study under random faults, compared with a plain loop; needs root on Linux"
    )
    soak.add_argument(
        "--sites",
        type=int,
        choices=(3, 4),
        default=4,
        help="a round needs three sites, so a fourth may straggle (4)",
    )
    soak.add_argument("--rounds", type=int, default=1000, help="number of rounds (1000)")
    soak.add_argument("--faults", type=int, default=48, help="number of faults (48)")
    soak.add_argument("--seed", type=int, default=0)
    soak.add_argument("--keep", type=Path, metavar="FOLDER", help="copy the logs to this folder")

    federation = benches.add_parser(
        "federation", help="many jobs on one hub, while it and its sites are killed at random"
    )
    federation.add_argument("--jobs", type=int, default=20, help="number of jobs (20)")
    federation.add_argument("--seed", type=int, default=0)
    federation.add_argument(
        "--keep", type=Path, metavar="FOLDER", help="work in this new folder, and keep it"
    )

    approvals = benches.add_parser(
        "approvals", help="the approvals that Table 1, twenty regressions and a validation need"
    )
    approvals.add_argument("folder", type=Path, help="folder with the UCI heart disease data")

    scale = benches.add_parser(
        "scale", help="cost per worker with many simulated workers, relative to 100 workers"
    )
    _size(scale, workers=1000, mb=0.1)
    scale.add_argument("--repeats", type=int, default=3, help="number of pairs (3)")
    scale.add_argument("--rounds", type=int, default=3, help="number of measured rounds (3)")

    start = benches.add_parser(
        "start", help="time to the first round, relative to the start of as many interpreters"
    )
    start.add_argument("--workers", type=int, default=4)
    start.add_argument("--repeats", type=int, default=5)

    benches.add_parser("surface", help="number of commands, flags, fields and refused pairs")

    wire = benches.add_parser(
        "wire", help="transferred bytes, relative to the size of the parameters"
    )
    _size(wire, workers=2, mb=10.0)
    wire.add_argument("--tls", action="store_true")

    resume = benches.add_parser(
        "resume",
        help="uploaded bytes over a link that keeps breaking, relative to the size of the updates",
    )
    resume.add_argument("--mb", type=float, default=300.0, help="size of the model in MB (300)")
    resume.add_argument(
        "--break-mb", type=float, default=20.0, help="MB between two breaks; 0 for none (20)"
    )
    resume.add_argument(
        "--nginx",
        action="store_true",
        help="put nginx with its default limit of 1 MB behind the link",
    )

    against = benches.add_parser(
        "against", help="a round, compared with another checkout of FedCore"
    )
    against.add_argument("checkout", type=Path, help="folder of the other checkout")
    _size(against, workers=8, mb=0.1)
    against.add_argument(
        "--rounds", type=int, default=100, help="number of rounds in each run (100)"
    )
    against.add_argument(
        "--of",
        choices=["all", "coordinator"],
        default="all",
        help="whose processor time counts (all)",
    )
    against.add_argument("--pairs", type=int, default=20, help="number of pairs of runs (20)")
    against.add_argument("--tls", action="store_true", help="use TLS")

    analysis = benches.add_parser(
        "analysis", help="a small regression at a hub, compared with commit 58fa525b"
    )
    analysis.add_argument("checkout", type=Path, help="folder with that commit")
    analysis.add_argument("--pairs", type=int, default=5, help="number of pairs of jobs (5)")

    large_table = benches.add_parser(
        "large-table", help="analyses of a million rows, compared with another checkout"
    )
    large_table.add_argument("checkout", type=Path, help="folder of the other checkout")
    large_table.add_argument("--pairs", type=int, default=3, help="number of pairs of runs (3)")

    sandbox = benches.add_parser(
        "sandbox", help="a masked round at three sites, compared with a checkout without a sandbox"
    )
    sandbox.add_argument("checkout", type=Path, help="folder of the other checkout")
    sandbox.add_argument("--mb", type=float, default=400.0, help="size of the model in MB (400)")
    sandbox.add_argument("--rounds", type=int, default=3, help="number of measured rounds (3)")
    sandbox.add_argument("--pairs", type=int, default=3, help="number of pairs of jobs (3)")

    latency = benches.add_parser(
        "latency",
        help="a small secure round over slow links, compared with another checkout of FedCore",
    )
    latency.add_argument("checkout", type=Path, help="folder of the other checkout")
    _size(latency, workers=4, mb=0.01)
    latency.add_argument(
        "--round-trip-ms", type=float, default=50.0, help="round-trip time of the links (50)"
    )
    latency.add_argument("--plain", action="store_true", help="without secure aggregation")
    latency.add_argument(
        "--policy",
        action="store_true",
        help="give each worker a policy and an audit log, as at a site",
    )
    latency.add_argument("--rounds", type=int, default=8, help="number of rounds in each run (8)")
    latency.add_argument("--pairs", type=int, default=5, help="number of pairs of runs (5)")

    coverage = benches.add_parser(
        "coverage",
        help=(
            "duration of a command such as .ci/run, and the statements of the product that it runs"
        ),
    )
    coverage.add_argument(
        "checkout", type=Path, help="folder of this or another checkout, in which the command runs"
    )
    coverage.add_argument("command", nargs="+", help="the command, after --")

    lora = benches.add_parser(
        "lora", help="transferred bytes of a transformer with LoRA, relative to the trained weights"
    )
    lora.add_argument("--workers", type=int, default=2)

    masks = benches.add_parser(
        "masks", help="processor time of a worker for the masks on its update"
    )
    _size(masks, workers=8, mb=100.0)
    masks.add_argument(
        "--flower",
        type=Path,
        metavar="PYTHON",
        help="compare with SecAgg+, run by this Python, which has flwr 1.42",
    )
    masks.add_argument("--repeats", type=int, default=5)

    privacy = benches.add_parser(
        "privacy",
        help="accuracy and epsilon with differential privacy, beside the same job without",
    )
    privacy.add_argument("--seeds", type=int, default=3, help="number of pairs of runs (3)")

    audit = benches.add_parser(
        "audit",
        help=(
            "how well a planted record can be found in private updates, and in those without noise"
        ),
    )
    audit.add_argument("--epsilon", type=float, default=3.0, help="privacy budget (3)")
    audit.add_argument(
        "--trials",
        type=int,
        default=2000,
        help="number of planted records or patients, and of absent ones (2000)",
    )

    step = benches.add_parser(
        "private-step",
        help="a step of DP-SGD, relative to the faster mode of Opacus, without and with noise",
    )
    step.add_argument("--model", choices=["mlp", "resnet18"], default="mlp")
    step.add_argument("--repeats", type=int, default=5, help="number of pairs (5)")
    step.add_argument(
        "--steps", type=int, help="number of steps in each run (50 for mlp, 3 for resnet18)"
    )
    step.add_argument(
        "--threads", type=int, default=1, help="number of PyTorch's threads on both sides (1)"
    )

    sweep = benches.add_parser("sweep", help="30 small simulations, relative to a shell loop")
    sweep.add_argument("--flower", type=Path, help="a Python that has flwr[simulation] and PyTorch")

    device = benches.add_parser(
        "private-device", help="how much of the noise a step of DP-SGD hides behind a device's work"
    )
    device.add_argument("--against", type=Path, required=True, help="another checkout")
    device.add_argument("--repeats", type=int, default=5, help="number of pairs (5)")

    clients = benches.add_parser(
        "client-privacy",
        help="accuracy and epsilon of 1,000 clients with client-level privacy, and without",
    )
    clients.add_argument(
        "--epsilons", type=float, nargs="+", default=[2.0, 8.0], help="privacy budgets (2 8)"
    )
    clients.add_argument("--seeds", type=int, default=1, help="number of runs with each (1)")

    heart = benches.add_parser(
        "heart", help="AUC of four hospitals alone, federated and pooled, beside scikit-learn"
    )
    heart.add_argument(
        "folder", type=Path, help="folder with the four files of the UCI heart disease data"
    )
    heart.add_argument(
        "--seeds", type=int, default=3, help="number of runs, each with other folds (3)"
    )

    auc = benches.add_parser(
        "auc",
        help="what the pooled AUC of three hospitals reveals, and its error, beside fine bins",
    )
    auc.add_argument(
        "folder", type=Path, help="folder with the four files of the UCI heart disease data"
    )
    auc.add_argument(
        "--splits",
        type=int,
        default=50,
        help="number of random splits for each size of the validation set (50)",
    )

    intervals = benches.add_parser(
        "intervals", help="how often the confidence intervals of metrics and gains cover the truth"
    )
    intervals.add_argument(
        "--patients", type=int, nargs="+", default=[200, 2000], help="sizes of a study (200 2000)"
    )
    intervals.add_argument(
        "--studies", type=int, default=1000, help="number of simulated studies of each size (1000)"
    )

    regression = benches.add_parser(
        "regression",
        help="regressions on real tables, beside statsmodels and lifelines on the pooled rows",
    )
    regression.add_argument(
        "heart", type=Path, help="folder with the four files of the UCI heart disease data"
    )
    regression.add_argument(
        "tables", type=Path, help="folder with indo_rct.csv and cancer.csv from Rdatasets"
    )
    regression.add_argument(
        "--only", nargs="+", help="names of the fits, such as heart-linear (all)"
    )

    leverage = benches.add_parser(
        "leverage", help="ordinary regressions that the default rules of a dataset decline"
    )
    leverage.add_argument("--fits", type=int, default=200, help="number of generated fits (200)")
    leverage.add_argument("--seed", type=int, default=0, help="seed of the first fit (0)")

    quartiles = benches.add_parser(
        "quartiles", help="the quartiles that Table 1 prints, compared with those of the rows"
    )
    quartiles.add_argument("--tables", type=int, default=300, help="number of random tables (300)")
    quartiles.add_argument("--seed", type=int, default=0, help="seed of the first table (0)")

    boosting = benches.add_parser(
        "boosting",
        help="trees of three sites, with and without secure aggregation, beside XGBoost's",
    )
    boosting.add_argument(
        "--objective", choices=["binary", "regression", "multiclass"], default="binary"
    )
    boosting.add_argument(
        "--rows", type=int, default=20_000, help="number of training rows of all sites (20000)"
    )
    boosting.add_argument(
        "--trees", type=int, default=50, help="number of boosting iterations (50)"
    )

    tables = benches.add_parser(
        "tables",
        help="boosting or a logistic regression at three sites, relative to the pooled rows",
    )
    tables.add_argument("kind", choices=["boosting", "logistic"])
    tables.add_argument(
        "--rows", type=int, default=1_000_000, help="number of rows of all sites (1000000)"
    )
    tables.add_argument(
        "--pairs", type=int, default=3, help="number of pairs of job and control (3)"
    )
    tables.add_argument(
        "--control",
        choices=["pooled", "ungated", "tenth"],
        default="pooled",
        help="see bench/tables.py (pooled)",
    )
    tables.add_argument("--plain", action="store_true", help="without secure aggregation")

    slow_link = benches.add_parser(
        "slow-link", help="compressed masked rounds at 100 Mbit/s, compared with commit 58fa525b"
    )
    slow_link.add_argument("--mb", type=float, default=100.0, help="size of the model in MB (100)")
    slow_link.add_argument(
        "--rounds", type=int, default=3, help="number of rounds after the first (3)"
    )

    compression = benches.add_parser(
        "compression", help="accuracy and loss of masked jobs, with and without compression"
    )
    compression.add_argument(
        "--cases", nargs="+", choices=CASES, default=list(CASES), help="what to train (all)"
    )
    compression.add_argument("--seeds", type=int, default=3, help="number of pairs of runs (3)")

    simulate = benches.add_parser(
        "simulate",
        help="a round of simulated clients, relative to a plain loop with the same training",
    )
    simulate.add_argument("--clients", type=int, default=1000, help="number of clients (1000)")
    simulate.add_argument(
        "--per-round", type=int, default=100, help="number of clients that a round trains (100)"
    )
    simulate.add_argument("--rounds", type=int, default=20, help="number of measured rounds (20)")
    simulate.add_argument(
        "--repeats", type=int, default=5, help="number of pairs of simulation and control (5)"
    )
    simulate.add_argument(
        "--dirichlet",
        type=float,
        default=0.0,
        metavar="ALPHA",
        help="give the clients Dirichlet(ALPHA) sizes, such as 0.5",
    )

    peers = benches.add_parser(
        "peers", help="the job of `simulate`, relative to pfl-research and Flower"
    )
    peers.add_argument(
        "--pfl", type=Path, metavar="PYTHON", help="a Python that has pfl 0.6 and PyTorch"
    )
    peers.add_argument(
        "--flower",
        type=Path,
        metavar="PYTHON",
        help="a Python that has flwr[simulation] 1.42 and PyTorch",
    )
    peers.add_argument("--clients", type=int, default=1000, help="number of clients (1000)")
    peers.add_argument(
        "--per-round", type=int, default=100, help="number of clients that a round trains (100)"
    )
    peers.add_argument(
        "--rounds", type=int, default=10, help="number of measured rounds; Flower runs one (10)"
    )
    peers.add_argument("--repeats", type=int, default=5, help="number of runs of each (5)")

    worker = benches.add_parser(
        "worker-memory",
        help="peak memory of a PyTorch worker, relative to training without FedCore",
    )
    worker.add_argument("--mb", type=float, help="size of the model in MB (200, or 400 with numpy)")
    codec = worker.add_mutually_exclusive_group()
    for kind, what in (
        ("secure", "secure aggregation"),
        ("compressed", "compression and clipping"),
        ("secure-compressed", "secure aggregation, compression and clipping"),
    ):
        codec.add_argument(
            f"--{kind}",
            dest="codec",
            action="store_const",
            const=kind,
            help=f"a numpy task instead, with {what}",
        )

    script = benches.add_parser(
        "script-memory",
        help="peak memory of a script and its worker, relative to the script alone; needs Linux",
    )
    script.add_argument(
        "--sgd-mb", type=float, default=400.0, help="size in MB of the model that SGD trains (400)"
    )
    script.add_argument(
        "--adamw-mb",
        type=float,
        default=100.0,
        help="size in MB of the model that AdamW trains (100)",
    )
    script.add_argument(
        "--against",
        type=Path,
        metavar="CHECKOUT",
        help="also compare the duration of a round with another checkout",
    )

    stragglers = benches.add_parser(
        "stragglers", help="time to accuracy with slow workers, against waiting for everybody"
    )
    stragglers.add_argument(
        "--scenarios", nargs="+", choices=SCENARIOS, default=["skewed", "own-digits"]
    )
    stragglers.add_argument(
        "--virtual",
        nargs="+",
        choices=RULES,
        help="try these rules on a virtual clock, without jobs",
    )
    stragglers.add_argument("--rounds", type=int, default=20, help="of the control")
    stragglers.add_argument("--seeds", type=int, default=3)
    stragglers.add_argument("--epoch-seconds", type=float, default=1.0, help="at a fast site")
    stragglers.add_argument(
        "--against", type=Path, help="also run the policy aimd of this installed, older checkout"
    )
    stragglers.add_argument("--plot", type=Path, help="draw accuracy against time into this PNG")

    benches.add_parser(
        "experiment",
        help="the figures of the paper (docs/explanation/experiments.md); has its own --help",
    )

    table = benches.add_parser(
        "table", help="all benchmarks of docs/benchmarks.md, about ten minutes"
    )
    table.add_argument(
        "--write", default="docs/benchmarks.md", help="file to write (docs/benchmarks.md)"
    )
    return top


def _size(bench: argparse.ArgumentParser, *, workers: int, mb: float) -> None:
    bench.add_argument(
        "--workers", type=int, default=workers, help=f"number of workers ({workers})"
    )
    bench.add_argument("--mb", type=float, default=mb, help=f"size of the model in MB ({mb:g})")


def measure(given: argparse.Namespace) -> dict[str, Any]:  # noqa: C901, PLR0911, PLR0912, PLR0915
    match given.bench:
        case "round":
            return measure_round(
                given.workers, given.mb, tls=given.tls, repeats=given.repeats, rounds=given.rounds
            )
        case "memory" if given.minutes:
            return measure_soak((given.workers or [16])[0], given.mb or 1.0, given.minutes)
        case "memory":
            return measure_memory(given.workers or [4, 16, 64], given.mb or 100.0)
        case "soak":
            return measure_study(given.sites, given.rounds, given.faults, given.seed, given.keep)
        case "federation":
            return measure_federation(given.jobs, given.seed, given.keep)
        case "approvals":
            return measure_approvals(given.folder)
        case "scale":
            return measure_scale(
                given.workers, given.mb, rounds=given.rounds, repeats=given.repeats
            )
        case "start":
            return measure_start(given.workers, repeats=given.repeats)
        case "surface":
            return measure_surface()
        case "analysis":
            return measure_analysis(given.checkout, given.pairs)
        case "large-table":
            return measure_large_table(given.checkout, given.pairs)
        case "sandbox":
            return measure_sandbox(given.checkout, given.mb, given.rounds, given.pairs)
        case "against":
            return measure_against(
                given.checkout,
                given.workers,
                given.mb,
                rounds=given.rounds,
                pairs=given.pairs,
                of=given.of,
                tls=given.tls,
            )
        case "latency":
            link = {
                "round_trip_ms": given.round_trip_ms,
                "secure": not given.plain,
                "policy": given.policy,
            }
            return measure_latency(
                given.checkout,
                given.workers,
                given.mb,
                **link,
                rounds=given.rounds,
                pairs=given.pairs,
            )
        case "coverage":
            return measure_coverage(given.checkout, given.command)
        case "masks":
            return measure_masks(given.workers, given.mb, given.repeats, given.flower)
        case "lora":
            from bench.lora import measure_lora  # needs packages of its own

            return measure_lora(given.workers)
        case "privacy" | "audit":
            from bench.privacy import measure_privacy
            from tests.support.privacy_audit import measure_audit

            return (
                measure_privacy(given.seeds)
                if given.bench == "privacy"
                else measure_audit(given.epsilon, given.trials)
            )
        case "private-step":
            from bench.private_step import measure_private_step  # needs PyTorch and Opacus

            return measure_private_step(given.model, given.repeats, given.steps, given.threads)
        case "sweep":
            from bench.sweep import measure_sweep

            return measure_sweep(given.flower)
        case "private-device":
            from bench.private_device import measure_private_device  # needs PyTorch

            return measure_private_device(given.against, given.repeats)
        case "client-privacy":
            from bench.client_privacy import measure_client_privacy  # needs Opacus

            return measure_client_privacy(given.epsilons, given.seeds)
        case "auc":
            from bench.auc import measure_auc  # imports the worker

            return measure_auc(given.folder, given.splits)
        case "intervals":
            from bench.intervals import measure_intervals  # imports statsmodels

            return measure_intervals(given.patients, given.studies)
        case "heart":
            return measure_heart(given.folder, given.seeds)
        case "regression":
            # Imports statsmodels and lifelines, which takes seconds.
            from bench.regression import measure_regression

            return measure_regression(given.heart, given.tables, given.only)
        case "leverage":
            from tests.support.ordinary_fits import measure_leverage  # needs polars

            return measure_leverage(given.fits, given.seed)
        case "quartiles":
            from tests.support.printed_quartiles import measure_quartiles  # needs polars

            return measure_quartiles(given.tables, given.seed)
        case "boosting":
            from bench.boosting import measure_boosting  # needs XGBoost

            return measure_boosting(given.objective, given.rows, given.trees)
        case "tables":
            from bench.tables import measure_tables  # needs polars

            return measure_tables(
                given.kind, given.rows, given.pairs, secure=not given.plain, control=given.control
            )
        case "slow-link":
            return measure_slow_link(given.mb, given.rounds)
        case "compression":
            return measure_compression(given.cases, given.seeds)
        case "simulate":
            from bench.simulate import measure_simulate  # needs PyTorch

            options = {
                "rounds": given.rounds,
                "repeats": given.repeats,
                "alpha": given.dirichlet,
            }
            return measure_simulate(given.clients, given.per_round, **options)
        case "peers":
            from bench.peers import measure_peers  # needs PyTorch

            return measure_peers(
                given.clients,
                given.per_round,
                given.pfl,
                given.flower,
                rounds=given.rounds,
                repeats=given.repeats,
            )
        case "resume":
            return measure_resume(given.mb, given.break_mb, nginx=given.nginx)
        case "wire":
            return measure_wire(given.workers, given.mb, tls=given.tls)
        case "worker-memory" if given.codec:
            return measure_codec_memory(given.codec, given.mb or 400.0)
        case "worker-memory":
            # Imports PyTorch, which takes seconds.
            from bench.worker_memory import measure_worker_memory

            return measure_worker_memory(given.mb or 200.0)
        case "script-memory":
            return measure_script_memory(given.sgd_mb, given.adamw_mb, given.against)
        case "stragglers":
            comparison = Comparison(
                given.rounds, given.seeds, given.epoch_seconds, given.virtual, given.against
            )
            return measure_stragglers(comparison, given.scenarios, given.plot)
        case _:
            return write_table(given.write)


def main(arguments: Sequence[str] | None = None) -> None:
    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] == ["experiment"]:
        from bench.experiments.command import app

        app(words[1:], prog_name="python -m bench experiment")  # exits
    print(json.dumps(measure(parser().parse_args(words))))


if __name__ == "__main__":
    main()
