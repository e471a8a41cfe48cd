"""End a process with its supervisor."""

import os
import signal
import threading


def tether_this_process() -> None:
    """Kill this process and its group if the supervisor dies.

    That takes only a thread, but is not for users' code, which may hold the GIL for ever.
    """
    lifeline = int(os.environ.pop("FEDCORE_LIFELINE_FD"))

    def exit_when_orphaned() -> None:
        os.read(lifeline, 1)
        os.killpg(os.getpid(), signal.SIGKILL)

    threading.Thread(target=exit_when_orphaned, name="lifeline", daemon=True).start()
