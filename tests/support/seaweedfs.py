"""An S3 server on this machine, for benchmarks and tests: SeaweedFS from conda-forge."""

from __future__ import annotations

import contextlib
import http.client
import json
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .conda import install_from_conda_forge
from .limits import HANG_SECONDS
from .ports import free_port
from .waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

BUCKET = "fedcore"
_VERSION = "4.18"
_KEYS = {"accessKey": "fedcore", "secretKey": "only-for-this-server"}
_SERVICES = ("master", "volume", "filer", "s3")


def find_seaweedfs() -> str | None:
    """Return the path of ``weed``, which micromamba installs into the user's cache the first time.

    None if there is neither.
    """
    folder = install_from_conda_forge(f"seaweedfs-{_VERSION}", [f"seaweedfs={_VERSION}"])
    return str(folder / "bin" / "weed") if folder else shutil.which("weed")


@contextlib.contextmanager
def start_seaweedfs(program: str, host: str = "127.0.0.1") -> Iterator[dict[str, str]]:
    """Run a server with the empty bucket `BUCKET` inside a ``with`` block, and yield the
    environment variables for its clients.
    """
    with tempfile.TemporaryDirectory(prefix="fedcore-s3-") as name:
        folder = Path(name)
        identity = {
            "name": "fedcore",
            "credentials": [_KEYS],
            "actions": ["Admin", "Read", "Write", "List"],
        }
        (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        flags = [f"{service}.port{kind}" for service in _SERVICES for kind in ("", ".grpc")]
        ports = {flag: free_port() for flag in flags}
        options = {
            "ip": host,
            "dir": folder,
            "s3.config": folder / "s3.json",
            "s3.localSocket": folder / "s3.sock",
            **ports,
        }
        options |= {
            "s3.port.iceberg": 0,
            "filer.localSocket": folder / "filer.sock",
            "master.peers": "none",
        }
        # Volumes grow only as they are filled.
        options |= {"master.volumeSizeLimitMB": 256, "volume.max": 256}
        command = [
            program,
            "-logtostderr",
            "server",
            "-s3",
            *(f"-{flag}={value}" for flag, value in options.items()),
        ]
        with (
            (folder / "log").open("wb") as log,
            subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as server,
        ):

            def is_ready() -> bool:
                assert server.poll() is None, (folder / "log").read_text()[-2000:]
                if not _request(host, ports["s3.port"], "GET", "/status"):
                    return False
                return _request(host, ports["filer.port"], "POST", f"/buckets/{BUCKET}/")

            try:
                eventually(is_ready, "SeaweedFS", log=folder / "log")
                variables = {
                    "AWS_ENDPOINT_URL": f"http://{host}:{ports['s3.port']}",
                    "AWS_ACCESS_KEY_ID": _KEYS["accessKey"],
                    "AWS_SECRET_ACCESS_KEY": _KEYS["secretKey"],
                    "AWS_REGION": "us-east-1",
                }
                _wait_for_volumes(variables)
                yield variables
            finally:
                server.kill()
                for service in _SERVICES:
                    Path(
                        f"/tmp/seaweedfs-{service}-grpc-{ports[f'{service}.port.grpc']}.sock"
                    ).unlink(missing_ok=True)


def _wait_for_volumes(variables: Mapping[str, str]) -> None:
    """Wait until objects can be written.

    After the first one, the master accepts no more until it is 15 s old.
    """
    import obstore
    from obstore.store import S3Store

    config: Any = {name.lower(): value for name, value in variables.items()}
    store = S3Store(
        BUCKET, config=config, client_options={"allow_http": True}, retry_config={"max_retries": 30}
    )
    for _ in range(2):
        obstore.put(store, "ready", b"ready")
    obstore.delete(store, "ready")


def _request(host: str, port: int, method: str, path: str) -> bool:
    with (
        contextlib.suppress(OSError),
        contextlib.closing(
            http.client.HTTPConnection(host, port, timeout=HANG_SECONDS)
        ) as connection,
    ):
        connection.request(method, path)
        return connection.getresponse().status < 300
    return False
