"""Run a program to its end, with a deadline and a helpful message if it fails."""

import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.cluster.errors import ClusterError
from tests.support.limits import HANG_SECONDS


def run(
    arguments: Sequence[str | Path],
    *,
    stdin: str | None = None,
    directory: Path | None = None,
    environment: Mapping[str, str] | None = None,
    seconds: float = HANG_SECONDS,
) -> str:
    """Run to the end and return standard output.

    Raises
    ------
    ClusterError
        Not there, ended with another code than 0, or not done in time; the message holds what it
        said.
    """
    words = [str(word) for word in arguments]
    try:
        done = subprocess.run(
            words,
            input=stdin,
            cwd=directory,
            env=environment,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=seconds,
            check=False,
        )
    except FileNotFoundError as error:
        raise ClusterError(f"{words[0]} is not installed") from error
    except subprocess.TimeoutExpired as error:
        raise ClusterError(f"not done after {seconds:.0f} s: {' '.join(words)}") from error
    if done.returncode:
        raise ClusterError(
            f"{' '.join(words)}\nended with {done.returncode}: "
            f"{(done.stderr or done.stdout).strip()[-4000:]}"
        )
    return done.stdout
