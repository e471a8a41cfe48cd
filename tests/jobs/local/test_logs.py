from __future__ import annotations

from fedcore.jobs.interface import LogSelection
from fedcore.jobs.local.backend import LocalJob
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.run_files import LOGS


def test_what_a_task_has_printed_cannot_command_the_terminal(tmp_path):
    (tmp_path / LOGS).mkdir()
    (tmp_path / LOGS / "worker-0.log").write_text("größe\u202e\x1b[2J\n\tb\n", "utf-8")
    assert list(LocalJob(tmp_path, TerminalMessenger()).logs(LogSelection())) == [
        "[worker-0] größe\\u202e\\x1b[2J",
        "[worker-0]         b",
    ]
