"""Compare the exchanges with the stored ones, and record them.

The file has JSON lines: the protocol, and then ``[job, label, value]`` for each message.
"""

import json
from pathlib import Path

from fedcore.protocol import messages
from support.golden import ProtocolChangedError, find_differences
from tests.protocol.exchanges.transcript import JOBS, transcribe

FILE = Path(__file__).with_name("exchanges.jsonl")


def read_stored(file=FILE):
    """Return the recorded protocol, and the transcripts by job."""
    head, *entries = map(json.loads, file.read_text().splitlines())
    transcripts = {}
    for job, label, value in entries:
        transcripts.setdefault(job, {})[label] = value
    return head["protocol"], transcripts


def check(job, file=FILE):
    """Fail unless a job exchanges what is stored."""
    protocol, stored = read_stored(file)
    assert protocol == messages.PROTOCOL, "run make golden"
    assert job in stored, "run make golden"
    _require_unchanged(job, stored[job], transcribe(job))


def record(file=FILE, *, has_same_meaning=False):
    """Write the file. A change needs a new protocol, unless all messages keep their meaning."""
    transcripts = {job: transcribe(job) for job in JOBS}
    protocol, stored = read_stored(file) if file.exists() else (None, {})
    if protocol == messages.PROTOCOL and not has_same_meaning:
        for job in stored.keys() & transcripts.keys():
            _require_unchanged(job, stored[job], transcripts[job])

    lines = [{"protocol": messages.PROTOCOL}]
    for job, transcript in transcripts.items():
        lines += [[job, label, value] for label, value in transcript.items()]
    file.write_text("".join(json.dumps(line, sort_keys=True) + "\n" for line in lines))


def _require_unchanged(job, stored, transcript):
    difference = next(find_differences(job, stored, transcript), None)
    if difference is not None:
        raise ProtocolChangedError(
            f"{difference}. If a worker or a coordinator from before this change would "
            "misunderstand that, raise PROTOCOL in fedcore/protocol/messages.py and run "
            "make golden. Otherwise, run make golden SAME_MEANING=1"
        )
