"""The layout of ``--help``: commands in sections, and a placeholder for each option's value."""

from __future__ import annotations

from typing import Any, ClassVar, get_type_hints

from typer.core import TyperCommand, TyperGroup

from fedcore._util.installation import locate_extension

STUDIES = "With studies"
HUB = "With --on hub"
"""The options in these two panels are shown only if the extension for studies is installed."""


def placeholder(annotation: object) -> str:
    """Return the word that stands for the value of an option of this type."""
    type_name = str(annotation)
    if "Path" in type_name:
        return "PATH"
    if "int" in type_name or "float" in type_name:
        return "NUMBER"
    return "TEXT"


def set_placeholders(command: TyperCommand | TyperGroup, context: Any) -> None:
    """Replace the Python types that typer shows by default, such as ``<list[int]>``."""
    for option in command.get_params(context):
        if option.param_type_name != "option" or option.metavar is not None:
            continue
        if getattr(option, "is_flag", False):
            option.metavar = ""
        else:
            option.metavar = placeholder(get_type_hints(command.callback)[option.name or ""])


class CliCommand(TyperCommand):
    """A command whose help is wrapped to the terminal, and shows no Python types."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the help."""
        set_placeholders(self, ctx)
        if locate_extension() is None:
            self._hide_studies()
        # typer keeps the line breaks of a docstring in all paragraphs but the first.
        self.help = "\n\n".join(
            " ".join(paragraph.split()) for paragraph in (self.help or "").split("\n\n")
        )
        super().format_help(ctx, formatter)

    def _hide_studies(self) -> None:
        for option in self.params:
            if getattr(option, "rich_help_panel", None) in {STUDIES, HUB}:
                setattr(option, "hidden", True)  # noqa: B010 - options have it, but not their base class
            if option.name == "on":
                option.metavar = "local|kubernetes"


class CliGroup(TyperGroup):
    """A group of commands whose help lists them in sections."""

    sections: ClassVar[dict[str, tuple[str, ...]]] = {}
    """The commands of each section, in the order in which they are shown."""

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of the commands, section by section."""
        listed = [name for names in self.sections.values() for name in names]
        return list(dict.fromkeys([*listed, *super().list_commands(ctx)]))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the help."""
        set_placeholders(self, ctx)
        for title, names in self.sections.items():
            for name in names:
                setattr(self.commands[name], "rich_help_panel", title)  # noqa: B010 - typer's commands have it, but not their base class
        super().format_help(ctx, formatter)
