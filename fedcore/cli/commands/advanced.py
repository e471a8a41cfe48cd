"""The commands for special cases, and those that FedCore itself starts."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from fedcore.cli.error_output import fail
from fedcore.cli.hints import HintingCommand

app = typer.Typer()


@app.command(
    cls=HintingCommand, epilog="Example: [bold]fedcore token token.key 0 > worker-0.token[/bold]"
)
def token(
    *,
    key: Annotated[
        Path,
        typer.Argument(
            metavar="KEY",
            help="File with the job's key, as passed to fedcore coordinator --token-key.",
        ),
    ],
    index: Annotated[
        int, typer.Argument(metavar="INDEX", min=0, max=999, help="Zero-based index of the worker.")
    ],
    attempt: Annotated[
        int,
        typer.Option(
            min=1,
            help=(
                "Attempt number of the worker. A higher attempt replaces a lower one that is "
                "still running."
            ),
        ),
    ] = 1,
) -> None:
    """Print a token that lets one worker join a job.

    Pass the token to fedcore worker --token-file. The key file is created if it does not exist.
    Never give the key itself to workers.
    """
    from fedcore.protocol.auth.tokens import create_key, make_token, read_key

    try:
        if create_key(key):
            print(f"created {key}; start the coordinator with --token-key {key}", file=sys.stderr)
        print(make_token(read_key(key), index, attempt))
    except ValueError as error:
        raise typer.Exit(fail(error)) from None


@app.command(cls=HintingCommand, epilog="Example: [bold]fedcore crd | kubectl apply -f -[/bold]")
def crd(
    kind: Annotated[
        str,
        typer.Argument(metavar="KIND", help="One kind, such as federatedjobs. Default: all."),
    ] = "",
) -> None:
    """Print the CustomResourceDefinitions for Kubernetes."""
    from fedcore.spec.crd import PLURALS, definition_yaml

    if kind and kind not in PLURALS:
        raise typer.BadParameter(
            f'unknown kind "{kind}"; choose one of {", ".join(PLURALS)}', param_hint="KIND"
        )
    if kind:
        print(definition_yaml(kind), end="")
    else:
        print(definition_yaml(), end="")


@app.command(hidden=True)
def strategy(
    entrypoint: Annotated[str, typer.Argument(help="The job's strategy.entrypoint.")],
    *,
    socket: Annotated[
        Path, typer.Option(help="Unix socket to listen on, as given to the coordinator.")
    ] = Path("strategy.sock"),
    socket_fd: Annotated[
        int | None, typer.Option(envvar="FEDCORE_STRATEGY_FD", hidden=True)
    ] = None,
    job_dir: Annotated[
        Path | None,
        typer.Option(envvar="FEDCORE_JOB_DIR", help="Folder to import the entrypoint from."),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(
            envvar="FEDCORE_DATA", help="Folder that the strategy gets as context.data_dir."
        ),
    ] = None,
) -> None:
    """Run a job's strategy for its coordinator."""
    import signal

    from fedcore.strategy.server import explain_without_text, serve

    # The first process of a container has no default action.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    if socket_fd is None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        # This is the sidecar of a pod, and Kubernetes publishes why its job has failed.
        serve(entrypoint, socket, job_dir, data, explain_without_text)
    else:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the coordinator
        serve(entrypoint, socket_fd, job_dir, data)


@app.command(hidden=True)
def unpack(
    command: Annotated[list[str], typer.Argument(help="The fedcore command to run afterwards.")],
    *,
    parts: Annotated[Path, typer.Option(help="Folder with the parts of the archive.")],
    sha256: Annotated[str, typer.Option(help="Digest of the archive.")],
    into: Annotated[Path, typer.Option(help="Folder for the project and its packages.")],
    requirement: Annotated[
        list[str] | None, typer.Option(help="Package that the project needs. Repeatable.")
    ] = None,
    index: Annotated[str, typer.Option(help="URL of the package index.")] = "",
) -> None:
    """Prepare a job's project in a pod, then run a command."""
    from fedcore.shipping.unpack import start

    start(command, parts, sha256, into, requirements=requirement or (), index=index)
