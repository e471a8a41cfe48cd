"""Play the history that a seed stands for."""

import io
from contextlib import redirect_stderr

from tests.fuzzing.coordinator import FuzzingCoordinator, fast_folder
from tests.fuzzing.sums import SUM_HISTORIES, SummingCoordinator


def play(seed):
    """Play the history of a seed, and return the `Observations`."""
    coordinator = SummingCoordinator if seed in SUM_HISTORIES else FuzzingCoordinator
    with fast_folder() as folder:
        return coordinator(seed, folder).play()


def play_quietly(seed):
    try:
        with redirect_stderr(io.StringIO()):
            return play(seed)
    except Exception as error:
        error.add_note(f"replay: python -m tests.fuzzing {seed}")
        raise
