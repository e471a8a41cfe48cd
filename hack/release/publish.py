"""Upload the charts and the Python packages that `make release` has built (`make publish`).

    python -m hack.release.publish --registry REGISTRY [--plain-http]

Log in with `helm registry login` first. `uv publish` takes its token from UV_PUBLISH_TOKEN, and
uploads to PyPI unless UV_PUBLISH_URL names another index.
"""

from __future__ import annotations

import argparse
import sys

from hack.release.commands import DIST, ReleaseError, require_programs, run
from hack.release.staging import charts_url


def publish(registry: str, *, plain_http: bool) -> None:
    """Push the charts, and then upload the packages, which can never be replaced."""
    if not (DIST / "SHA256SUMS").exists():
        raise ReleaseError("dist/ has no complete release; run `make release` first")
    require_programs("helm", "uv")

    transport = ["--plain-http"] if plain_http else []
    for chart in sorted(DIST.glob("*.tgz")):
        run("helm", "push", chart, charts_url(registry), *transport)
    run("uv", "publish", *sorted(DIST.glob("fedcore_fl*")))


def main(arguments: list[str]) -> int:
    """Publish the release and return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        usage=argparse.SUPPRESS,
    )
    parser.add_argument("--registry", required=True, help="the one that has the images")
    parser.add_argument("--plain-http", action="store_true", help="push without TLS")
    options = parser.parse_args(arguments)
    try:
        publish(options.registry, plain_http=options.plain_http)
    except ReleaseError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
