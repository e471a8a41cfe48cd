"""Usage hints for commands and options that other tools use, and for missing or unexpected
arguments.
"""

from __future__ import annotations

import re
from typing import Any

from fedcore.cli.help import CliCommand, CliGroup

ARGUMENTS = "fedcore.arguments"
"""Key in ``Context.meta`` for the arguments of a command, as they were typed."""
_COMMANDS = {
    **dict.fromkeys(("train", "start", "simulate", "submit", "apply"), "run"),
    **dict.fromkeys(("status", "describe", "explain"), "why"),
    **dict.fromkeys(("ls", "ps", "runs", "jobs"), "list"),
    **dict.fromkeys(("kill", "cancel", "abort"), "stop"),
    **dict.fromkeys(("new", "create"), "init"),
    **dict.fromkeys(("check", "lint"), "validate"),
    **dict.fromkeys(("server", "serve"), "coordinator"),
    **dict.fromkeys(("client", "join"), "worker"),
    "help": "--help",
    "version": "--version",
}
_OPTIONS = {
    **dict.fromkeys(("--epochs", "--local-epochs"), "--set spec.workload.epochs=2"),
    **dict.fromkeys(("--clients", "--num-clients", "--replicas", "-n"), "--workers 8"),
    **dict.fromkeys(("--num-rounds", "-r"), "--rounds 10"),
    **dict.fromkeys(
        ("--lr", "--learning-rate", "--batch-size"),
        "--set spec.task.parameters.NAME=VALUE for a parameter of your task",
    ),
    **dict.fromkeys(("--output", "-o", "--out"), "--run-dir DIRECTORY"),
    **dict.fromkeys(
        ("--config", "-f", "--file", "--job"), "fedcore run JOB.yaml, without an option"
    ),
    "--quorum": "--set spec.quorum.percent=75",
    **dict.fromkeys(
        ("--gpu", "--gpus", "--device"),
        "CUDA_VISIBLE_DEVICES=0 before the command; workers use a GPU if there is one",
    ),
}
_NOT_A_NUMBER = {
    "unable to parse string as an integer": "a whole number",
    "unable to parse string as a number": "a number",
}


class HintingGroup(CliGroup):
    """Suggests the right command for a word such as ``train``."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command, or raise a usage error that names the right one."""
        try:
            return super().resolve_command(ctx, args)
        except Exception as error:
            if args[0] in _COMMANDS and hasattr(error, "message"):
                error.message = f"No such command '{args[0]}'. Use 'fedcore {_COMMANDS[args[0]]}'."
            raise


class HintingCommand(CliCommand):
    """Suggests the right option for one such as ``--epochs``, and shows the command's example if an
    argument is missing or unexpected.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> Any:
        """Parse the arguments, or raise a usage error that says what to type instead."""
        ctx.meta[ARGUMENTS] = tuple(args)
        try:
            return super().parse_args(ctx, args)
        except Exception as error:
            if hasattr(error, "message"):
                self._explain(error)
            raise

    def _explain(self, error: Any) -> None:
        name = getattr(error, "option_name", None)
        example = re.search(r"\[bold\](.+?)\[/bold\]", self.epilog or "")
        if name in _OPTIONS:
            error.possibilities = None
            error.message = f"No such option: {name}. Use {_OPTIONS[name]}."
        elif example and (
            type(error).__name__ == "MissingParameter" or "extra argument" in error.message
        ):
            prefix = f"{error.message}. " if error.message else ""
            error.message = f"{prefix}For example: {example[1]}"
        for unclear, meant in _NOT_A_NUMBER.items():
            if unclear in error.message:
                error.message = f"it must be {meant}"
