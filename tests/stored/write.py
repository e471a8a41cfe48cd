"""Store the examples of a format, as its commit writes them: ``make stored-examples``.

It needs that commit in the history, and SeaweedFS.
"""

import json
import os
import shutil
import signal
import sys
import tarfile
from pathlib import Path

from fedcore.runs.object_storage.bucket import Bucket
from support.seaweedfs import BUCKET, find_seaweedfs, start_seaweedfs
from support.waiting import eventually
from tests.stored.commit import Commit, holding, kill_trees
from tests.stored.projects.hold import FOLDER
from tests.stored.scenarios import EXAMPLES, ROUNDS, SCENARIOS
from tests.stored.write_hub import write_hub

_LEFT_OUT = {"logs", "spool", ".local", "__pycache__", "plots", "report.html"}


def write_run(commit, scenario, folder):
    url = f"s3://{BUCKET}/{scenario.name}" if scenario.is_in_bucket else None
    is_finished = scenario.end == "finished"
    scenario.write_project(folder / "project", rounds=2 if is_finished else ROUNDS, url=url)
    words = ["run", "project", "--run-dir=run", "--no-report", "--quiet"]
    if is_finished:
        commit.run(folder, *words)
    else:
        with holding(scenario.hold_at) as wait_until_held:
            process = commit.start(folder, *words)
            try:
                wait_until_held()
                # Another worker then has a state that has not counted yet.
                if "simulation" not in scenario.spec:
                    eventually(lambda: _has_update_for_round_3(folder / "run"))
                if scenario.end == "stopped":
                    process.send_signal(signal.SIGTERM)
                    assert process.wait() == 130
            finally:
                if process.poll() is None:
                    kill_trees(process)
    shutil.rmtree(folder / "project")
    if url is not None:
        _save_objects(Bucket(url, 30), folder / "objects")


def _has_update_for_round_3(run_dir):
    if (run_dir / "masked-sum/state.json").exists():
        return json.loads((run_dir / "masked-sum/state.json").read_text())["round"]["number"] == 3
    lines = (run_dir / "events.jsonl").read_text().splitlines()
    return any('"event":"update"' in line and '"round":3,' in line for line in lines)


def _save_objects(bucket, folder):
    for key in bucket.keys():  # noqa: SIM118 - not a dict
        (folder / key).parent.mkdir(parents=True, exist_ok=True)
        (folder / key).write_bytes(bucket.get(key)[0])


def _without_owner(member):
    if not _LEFT_OUT.isdisjoint(Path(member.name).parts):
        return None
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def main(number, commit_name):
    # Some stored files name their folder, so this one says nothing about the machine.
    examples = FOLDER / "examples"
    examples.mkdir(parents=True)
    try:
        with start_seaweedfs(find_seaweedfs()) as variables:
            os.environ.update(variables)
            commit = Commit(commit_name, FOLDER / "commit", variables)
            write_hub(commit, examples / "hub")
            for scenario in SCENARIOS.values():
                print(scenario.name, flush=True)
                write_run(commit, scenario, examples / scenario.name)
        with tarfile.open(EXAMPLES / f"format-{number}.tar.xz", "w:xz") as archive:
            for folder in sorted(examples.iterdir()):
                archive.add(folder, folder.name, filter=_without_owner)
    finally:
        shutil.rmtree(FOLDER)


if __name__ == "__main__":
    main(*sys.argv[1:])
