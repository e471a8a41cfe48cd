"""The bare processes of a coordinator and a worker, with options from `ProcessOptions`."""

from __future__ import annotations

import os
import sys
from inspect import Parameter, Signature
from typing import TYPE_CHECKING, Any, TypeVar

import typer

from fedcore._util.installation import ExtensionError, load_extension
from fedcore._util.process.launcher import importing, limit_threads
from fedcore._util.process.options import InvalidOptionsError, ProcessOptions
from fedcore.cli.help import STUDIES, placeholder
from fedcore.cli.hints import HintingCommand

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.client.options import WorkerOptions
    from fedcore.coordinator.runtime import Runtime
    from fedcore.coordinator.site_service_interface import SiteService
    from fedcore.extension import Extension
    from fedcore.worker.extensions import WorkerExtensions

Options = TypeVar("Options", bound=ProcessOptions)
_USAGE = 2
_SECTIONS = {
    "Authentication and TLS": {
        "token_key",
        "token_file",
        "tls_cert",
        "tls_key",
        "ca_file",
        "insecure",
    },
    "Safeguards": {"approve_rollback"},
    STUDIES: {
        "policy",
        "colluding",
        "approve_failures",
        "site_dir",
        "delivery_seconds",
        "results_seconds",
    },
    "Monitoring": {"metrics_port", "metrics_host", "tracker"},
}
"""The options that ``--help`` lists apart from the general ones."""


def coordinator_app() -> typer.Typer:
    """Return the command ``fedcore coordinator``."""
    from fedcore.coordinator.config import CoordinatorOptions

    def start(options: CoordinatorOptions) -> int:
        limit_threads(os.environ)  # aggregation uses its own threads
        with importing():
            from fedcore.coordinator.main import run

        return run(options, make_site_service)

    summary = (
        "Start the coordinator of a job. It sends the model to the workers, averages their "
        "updates and writes the run directory."
    )
    return _app(
        CoordinatorOptions,
        start,
        summary,
        "fedcore coordinator --job job.yaml --run-dir runs/mine --host 127.0.0.1",
    )


def make_site_service(
    runtime: Runtime, run_dir: Path, project: Path | None, *, promises_results: bool
) -> SiteService:
    """Return the extension's part of a coordinator. See `MakeSiteService`."""
    extension: Extension = load_extension("a job with sites")
    make_service = extension.load_site_service()
    return make_service(runtime, run_dir, project, promises_results=promises_results)


def worker_app() -> typer.Typer:
    """Return the command ``fedcore worker``."""
    from fedcore.client.options import WorkerOptions

    def start(options: WorkerOptions) -> int:
        from fedcore.worker.main import run

        return run(options, load_worker_extensions)

    summary = (
        "Start one worker of a job. Its data files stay on this machine; weights and metrics are "
        "sent to the coordinator."
    )
    return _app(
        WorkerOptions,
        start,
        summary,
        "fedcore worker --coordinator http://127.0.0.1:8470 --index 0 --job-dir . "
        "--entrypoint task:task",
    )


def load_worker_extensions(options: WorkerOptions) -> WorkerExtensions:
    """Import the parts of a worker that belong to sites and to reports.

    Raise `WorkerExitError` for a site's worker if the studies are not installed.
    """
    from fedcore.client.errors import WorkerExitError
    from fedcore.reporting.baseline_comparison import write_comparison
    from fedcore.worker.extensions import WorkerExtensions

    if not options.belongs_to_site:
        return WorkerExtensions(write_comparison=write_comparison)

    try:
        extension: Extension = load_extension("a worker with a site's policy or key")
    except ExtensionError as error:
        raise WorkerExitError.invalid(str(error)) from None
    return WorkerExtensions(extension.load_site_parts(options), write_comparison)


def _app(
    options: type[Options], start: Callable[[Options], int], summary: str, example: str
) -> typer.Typer:
    """Create a command that parses its options and passes them to ``start``."""

    def command(**arguments: Any) -> None:
        try:
            parsed = options.read(os.environ, arguments)
        except InvalidOptionsError as error:
            for problem in error.problems:
                print(f"error: {problem}", file=sys.stderr)
            raise typer.Exit(_USAGE) from None
        raise typer.Exit(start(parsed))

    # typer takes the help from the docstring, and the options from the signature. Required
    # options come first.
    fields = options.model_fields
    names = [name for name in fields if name not in options.FROM_POLICY]
    names.sort(key=lambda name: not fields[name].is_required())
    command.__doc__ = summary
    command.__signature__ = Signature([_parameter(options, name) for name in names])  # type: ignore[attr-defined]
    app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode="rich")
    settings = {"help_option_names": ["-h", "--help"]}
    app.command(
        cls=HintingCommand, epilog=f"Example: [bold]{example}[/bold]", context_settings=settings
    )(command)
    return app


def _parameter(options: type[ProcessOptions], field: str) -> Parameter:
    """Return the parameter from which typer creates an option.

    typer only collects the text. The options model validates it together with the environment.
    """
    annotation = options.model_fields[field].annotation
    flag = options.flag(field)
    kind: Any
    if annotation is bool:
        kind = bool
        flag += f"/--no-{field.replace('_', '-')}"
        metavar = None
    else:
        is_repeatable = "tuple" in str(annotation)
        kind = list[str] if is_repeatable else str
        metavar = placeholder(annotation)
    section = next((title for title, fields in _SECTIONS.items() if field in fields), None)
    option = typer.Option(
        None,
        flag,
        help=_help(options, field),
        hidden=field in options.INTERNAL,
        metavar=metavar,
        rich_help_panel=section,
    )
    return Parameter(field, Parameter.KEYWORD_ONLY, default=option, annotation=kind | None)


def _help(options: type[ProcessOptions], field: str) -> str:
    """Return an option's description, with its default and its environment variable."""
    info = options.model_fields[field]
    description = (info.description or "").replace("``", "")
    text = " ".join(description.split())
    # Compare False by identity, because a default of 0 is shown.
    is_off_by_default = info.default in {None, "", ()} or info.default is False
    if not (info.is_required() or is_off_by_default):
        text += f" Default: {info.default}."
    return f"{text} \\[env var: {options.variable(field)}]"
