"""Compare transcripts with the golden files, and record them.

A file has JSON lines: the protocol, and then ``[case, label, value]`` for each entry.
"""

import json
from pathlib import Path

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from support.golden import ProtocolChangedError, find_differences
from tests.studies.analyses.golden.cases import CASES
from tests.studies.analyses.golden.transcript import transcribe

FOLDER = Path(__file__).parent


def read_golden(analysis, folder=FOLDER):
    """Return the recorded protocol, and the transcripts by case."""
    head, *entries = map(json.loads, (folder / f"{analysis}.jsonl").read_text().splitlines())
    transcripts = {}
    for case, label, value in entries:
        transcripts.setdefault(case, {})[label] = value
    return head["protocol"], transcripts


def check(analysis, folder=FOLDER):
    """Fail unless an analysis does what its golden file says."""
    protocol, golden = read_golden(analysis, folder)
    assert protocol == BUILT_IN_ANALYSES[analysis].protocol, "run make golden"
    assert golden.keys() == CASES[analysis].keys(), "run make golden"
    _require_unchanged(analysis, golden, _transcribe_all(analysis))


def record(analysis, folder=FOLDER):
    """Write a golden file. Unless the protocol has been raised, only add new cases to it."""
    path = folder / f"{analysis}.jsonl"
    protocol = BUILT_IN_ANALYSES[analysis].protocol
    transcripts = _transcribe_all(analysis)
    if path.exists():
        recorded_protocol, golden = read_golden(analysis, folder)
        if protocol < recorded_protocol:
            raise ProtocolChangedError(f"{analysis} has already had protocol {recorded_protocol}")
        if protocol == recorded_protocol:
            _require_unchanged(analysis, golden, transcripts)
            # Keep the recorded digits, so that small changes cannot add up.
            transcripts |= golden

    lines = [{"protocol": protocol}]
    for case, transcript in transcripts.items():
        lines += [[case, label, value] for label, value in transcript.items()]
    path.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))


def _transcribe_all(analysis):
    return {case: transcribe(analysis, case) for case in CASES[analysis]}


def _require_unchanged(analysis, golden, transcripts):
    for case, recorded in golden.items():
        place = f"{analysis} / {case}"
        difference = next(find_differences(place, recorded, transcripts.get(case, {})), None)
        if difference is not None:
            raise ProtocolChangedError(
                f"{difference}. If that is intended, raise the protocol of {analysis} in "
                "fedcore/spec/analyses.py, and run make golden"
            )
