"""Check a job's strategy before a run, in a subprocess like its task."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.protocol.strategy import StepOrder
from fedcore.strategy.errors import StrategyError, StrategyMistakeError
from fedcore.strategy.server import explain, load_strategy
from fedcore.strategy.step import create_strategy
from fedcore.tasks.entrypoint_check import CONTEXT, OK, RESULT, run_check
from fedcore.tasks.errors import EntrypointError, InvalidParameterError

if TYPE_CHECKING:
    from fedcore._util.process.launcher import Launcher


def check_strategy(
    order: StepOrder, search_dir: Path | None, launcher: Launcher | None = None
) -> str | None:
    """Import and create a strategy, and return what is wrong with it, or None."""
    return run_check(
        __name__, order.entrypoint, search_dir, json.dumps(asdict(order)).encode(), launcher
    )


def main() -> None:
    """Run the check, and write its result to the folder in the first argument."""
    folder, entrypoint, search_dir = sys.argv[1:]
    order, result = StepOrder(**json.loads((Path(folder) / CONTEXT).read_bytes())), OK
    # The constructor may need data that is not on this machine; the run reports such errors.
    with suppress(Exception):
        try:
            create_strategy(
                load_strategy(entrypoint, Path(search_dir) if search_dir else None), order, None
            )
        except (
            EntrypointError,
            InvalidParameterError,
            StrategyError,
            StrategyMistakeError,
        ) as error:
            result = explain(error, order)
    (Path(folder) / RESULT).write_text(result, "utf-8")


if __name__ == "__main__":
    main()
