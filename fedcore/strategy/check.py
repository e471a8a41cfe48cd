"""Check a job's strategy before a run, in a subprocess like its task."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.protocol.strategy import StepOrder
from fedcore.strategy.errors import StrategyError, StrategyMistakeError
from fedcore.strategy.server import explain, load_strategy, parameter_problem
from fedcore.strategy.step import create_strategy
from fedcore.tasks.entrypoint_check import CONTEXT, run_check, write_result
from fedcore.tasks.errors import EntrypointError, EntrypointProblem, InvalidParameterError

if TYPE_CHECKING:
    from fedcore._util.process.launcher import Launcher


def check_strategy(
    order: StepOrder, search_dir: Path | None, launcher: Launcher | None = None
) -> EntrypointProblem | None:
    """Import and create a strategy, and return what is wrong with it, or None."""
    encoded_order = json.dumps(asdict(order)).encode()
    return run_check(__name__, order.entrypoint, search_dir, encoded_order, launcher)


def main() -> None:
    """Run the check, and write its result to the folder in the first argument."""
    folder, _entrypoint, search_dir = sys.argv[1:]
    order = StepOrder(**json.loads(Path(folder, CONTEXT).read_bytes()))
    job_dir = Path(search_dir) if search_dir else None
    write_result(Path(folder), find_strategy_problem(order, job_dir))


def find_strategy_problem(order: StepOrder, job_dir: Path | None) -> EntrypointProblem | None:
    """Do what `check_strategy` does, but in this process."""
    try:
        create_strategy(load_strategy(order.entrypoint, job_dir), order, data_dir=None)
    except InvalidParameterError as error:
        return parameter_problem(error, order)
    except (EntrypointError, StrategyError, StrategyMistakeError) as error:
        return EntrypointProblem(explain(error, order))
    except Exception:  # noqa: BLE001 - user code
        # The constructor may need data that is not on this machine; the run reports such errors.
        return None
    return None


if __name__ == "__main__":
    main()
