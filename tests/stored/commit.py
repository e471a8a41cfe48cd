"""Run the program of another commit, and interrupt its jobs."""

import os
import signal
import subprocess
import sysconfig
import venv
from contextlib import contextmanager, suppress

import psutil

from support.waiting import eventually
from tests.stored.projects.hold import FOLDER


class Commit:
    """The program ``fedcore`` of a commit, in an environment that borrows our libraries."""

    def __init__(self, commit, folder, variables):
        source = folder / "source"
        source.mkdir(parents=True)
        archive = subprocess.run(["git", "archive", commit], capture_output=True, check=True)
        subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
        venv.create(folder / "venv", symlinks=True)
        paths = [source, source / "studies", sysconfig.get_path("purelib")]
        [packages] = folder.glob("venv/lib/*/site-packages")
        (packages / "commit.pth").write_text("".join(f"{path}\n" for path in paths))
        self._program = folder / "venv/bin/fedcore"
        self._program.write_text(
            f"#!{folder}/venv/bin/python\nfrom fedcore.cli.main import main\n"
            "if __name__ == '__main__':\n    main()\n"
        )
        self._program.chmod(0o755)
        self._variables = {"PATH": os.defpath, "HOME": str(folder), "USER": "user", **variables}

    def start(self, cwd, *words):
        command = [self._program, *map(str, words)]
        return subprocess.Popen(command, cwd=cwd, env=self._variables, stdin=subprocess.DEVNULL)

    def succeeds(self, cwd, *words):
        return self.start(cwd, *words).wait() == 0

    def run(self, cwd, *words):
        assert self.succeeds(cwd, *words), words


@contextmanager
def holding(place):
    """Hold the jobs of this block at a place in round 3. Yield what waits until one is there."""
    request, answer = FOLDER / f"hold-at-{place}", FOLDER / "held"
    request.touch()
    try:
        yield lambda: eventually(answer.exists)
    finally:
        request.unlink()
        answer.unlink(missing_ok=True)


def kill_trees(*roots):
    """Stop all processes before the first is killed, as a power cut would."""
    parents = [psutil.Process(root.pid) for root in roots]
    processes = parents + [child for one in parents for child in one.children(recursive=True)]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
    for root in roots:
        root.wait()
