"""Usage hints for words that other tools use, and for missing or unexpected arguments."""

from __future__ import annotations

import re
from typing import Any

from fedcore._util.installation import describe_missing_extension, locate_extension
from fedcore.cli.help import CliCommand, CliGroup

ARGUMENTS = "fedcore.arguments"
"""Key in ``Context.meta`` for the arguments of a command, as they were typed."""
_COMMANDS = {
    **dict.fromkeys(("train", "start", "simulate", "apply"), "run"),
    "submit": "run --on kubernetes",
    "continue": "resume",
    "remove": "revoke",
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
_OF_STUDIES = {"hub", "site", "sites", "invite", "admit", "revoke", "stats", "predict"}
_OPTIONS = {
    **dict.fromkeys(("--epochs", "--local-epochs"), "--set spec.workload.epochs=2"),
    **dict.fromkeys(("--clients", "--num-clients", "--replicas"), "--workers 8"),
    **dict.fromkeys(("--num-rounds", "-r"), "--rounds 10"),
    **dict.fromkeys(
        ("--lr", "--learning-rate", "--batch-size"),
        "--set spec.task.parameters.NAME=VALUE for a parameter of your task",
    ),
    **dict.fromkeys(("--output", "-o", "--out"), "--run-dir DIRECTORY"),
    **dict.fromkeys(
        ("--config", "-f", "--file", "--job"), "fedcore run JOB.yaml, without an option"
    ),
    "--name": "--set metadata.name=NAME",
    "--image": "--set spec.workers.image=IMAGE",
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
            word = args[0]
            # The commands for sites and jobs are at the top, because a cluster has them too.
            is_at_top = word in ctx.find_root().command.commands
            meant = word if is_at_top else _COMMANDS.get(word)
            if not hasattr(error, "message"):
                raise
            if (meant or word) in _OF_STUDIES and locate_extension() is None:
                error.message = describe_missing_extension(f"fedcore {meant or word}")
            elif meant is not None:
                error.message = f"No such command '{word}'. Use 'fedcore {meant}'."
            raise


class HintingCommand(CliCommand):
    """Suggests the right option for one such as ``--epochs``.

    If an argument is missing or unexpected, it shows the command's example.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> Any:
        """Parse the arguments, or raise a usage error that says what to type instead."""
        ctx.meta[ARGUMENTS] = tuple(args)
        try:
            return super().parse_args(ctx, args)
        except Exception as error:
            if hasattr(error, "message"):
                self._explain(error, ctx.meta[ARGUMENTS])
            raise

    def _explain(self, error: Any, arguments: tuple[str, ...]) -> None:
        name = getattr(error, "option_name", None)
        example = re.search(r"\[bold\](.+?)\[/bold\]", self.epilog or "")
        has_wrong_arguments = (
            type(error).__name__ == "MissingParameter" or "extra argument" in error.message
        )
        if name in _OPTIONS:
            error.possibilities = None
            error.message = f"No such option: {name}. Use {_OPTIONS[name]}."
        elif "extra argument" in error.message and "--data" in arguments:
            error.message += ". Put a pattern in quotes, as in --data 'hospitals/*'"
        elif example and has_wrong_arguments:
            prefix = f"{error.message}. " if error.message else ""
            error.message = f"{prefix}For example: {example[1]}"
        error.message = error.message.removeprefix("Value error, ")  # pydantic's word
        for unclear, meant in _NOT_A_NUMBER.items():
            if unclear in error.message:
                error.message = f"it must be {meant}"
