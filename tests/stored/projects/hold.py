"""Lets the writer of the examples catch a job in its third round. Every project gets a copy."""

import threading
from pathlib import Path

FOLDER = Path("/tmp/fedcore-stored")


def hold(place, round_number):
    """Wait forever if the writer has asked for that at this place, and tell it so."""
    if round_number == 3 and (FOLDER / f"hold-at-{place}").exists():
        (FOLDER / "held").touch()
        threading.Event().wait()
