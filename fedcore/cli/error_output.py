"""Print the error with which a command ends."""

import sys


def fail(message: object, exit_code: int = 2) -> int:
    """Print an error, and return the exit code. The default means that the input is invalid."""
    print(f"error: {message}", file=sys.stderr)
    return exit_code
