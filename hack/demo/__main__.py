"""The command behind ``make demo`` and ``make demo-down``."""

import argparse
import fcntl
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hack.demo.clusters import Cluster, KindCluster
from hack.demo.shell import STATE, DemoError
from hack.demo.steps import remove_demo, run_demo
from images.build import BUILDERS

_ENGINES = ("docker", "podman")
_TEST_CLUSTER = "test-cluster"
_PROVIDER_FILE = STATE / "provider"
"""Says where the demo runs. It is written before anything is made, and removed last."""


def main() -> int:
    """Run or remove the demo, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m hack.demo", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("up").add_argument("--on", choices=(*_ENGINES, _TEST_CLUSTER))
    commands.add_parser("down")
    arguments = parser.parse_args()

    # Stop the background commands on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with _only_one_demo():
            if arguments.command == "up":
                _up(arguments.on)
            else:
                _down()
    except DemoError as error:
        _report(f"error: {error}")
        return 1
    except KeyboardInterrupt:
        _report("\nInterrupted.")
        return 130
    return 0


def _up(requested: str | None) -> None:
    earlier = _read_provider()
    provider = requested or earlier or _find_engine()
    if earlier not in {None, provider}:
        raise DemoError(
            f"there is a demo on {earlier}; remove it before you start one on {provider}"
        )
    cluster = _open_checked(provider)
    STATE.mkdir(mode=0o700, exist_ok=True)
    _PROVIDER_FILE.write_text(provider, encoding="utf-8")
    run_demo(cluster)


def _down() -> None:
    provider = _read_provider()
    if provider is None:
        print("There is no demo to remove.")
        return
    remove_demo(_open_checked(provider))


def _read_provider() -> str | None:
    if not _PROVIDER_FILE.exists():
        return None
    return _PROVIDER_FILE.read_text(encoding="utf-8") or None


def _find_engine() -> str:
    """Return an engine that works, or else the one whose problem is most worth reporting."""
    installed = [name for name in _ENGINES if shutil.which(name)]
    working = [name for name in installed if BUILDERS[name].find_problem() is None]
    return (working or installed or _ENGINES)[0]


def _open_checked(provider: str) -> Cluster:
    cluster: Cluster
    if provider == _TEST_CLUSTER:
        from tests.cluster.demo import DemoTestCluster  # works only on Linux

        cluster = DemoTestCluster()
    else:
        cluster = KindCluster(provider)
    if problems := cluster.find_problems():
        raise DemoError("\n  - ".join(["this machine is not ready for the demo:", *problems]))
    return cluster


@contextmanager
def _only_one_demo() -> Iterator[None]:
    # Locking this file leaves nothing to clean up.
    with Path(__file__).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise DemoError("the demo is running in another terminal; press Ctrl-C there") from None
        yield


def _report(message: str) -> None:
    print(message, file=sys.stderr)
    if _PROVIDER_FILE.exists():
        print("`make demo` starts over, and `make demo-down` cleans up.", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
