"""Event logs of many rounds, and how much memory it takes to read them."""

from __future__ import annotations

import tracemalloc

from fedcore.protocol.run_files import EVENTS
from support.events import Log

WORKERS = 10
BYTES_PER_ROUND = 20e6 / 4500
"""20 MB more for 5,000 rounds than for 500."""


def write_rounds(file, rounds):
    """Write the log of a run that has not ended, and evaluates each round with a curve."""
    log = Log().add(0, "run_started", job="long", rounds=rounds, workers=WORKERS, required=WORKERS)
    for number in range(1, rounds + 1):
        log.add(number, "round_opened", round=number, version=number - 1)
        for index in range(WORKERS):
            worker = f"worker-{index}"
            log.add(number, "task_sent", round=number, worker=worker, epochs=1.0)
            log.update(number + 0.5, number, worker, round_trip_s=0.5)
        log.closed(number + 0.5, number)
        points = [step / (number + 200) for step in range(200)]
        log.add(
            number + 0.5,
            "evaluated",
            version=number,
            metrics={"loss": 1 / number, "roc_auc": 0.5},
            intervals={"loss": {"low": 0, "high": 2 / number, "method": "Wald"}},
            details={"roc_auc": {"kind": "roc", "x": points, "y": points}},
        )
    file.write_bytes(b"".join(event.to_line() for event in log))


def measure_growth(run_dir, read):
    """Return by how many bytes the peak memory of ``read(run_dir)`` grows with each round."""

    def peak_bytes(rounds):
        write_rounds(run_dir / EVENTS, rounds)
        tracemalloc.start()
        try:
            read(run_dir)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    peak_bytes(1)  # imports and caches do not count
    return (peak_bytes(120) - peak_bytes(20)) / 100
