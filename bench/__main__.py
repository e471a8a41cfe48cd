"""The benchmarks: ``python -m bench --help``. Each folder declares its own in commands.py."""

import typer

from bench.analyses.commands import app as analyses
from bench.disks.commands import app as disks
from bench.evaluation.commands import app as evaluation
from bench.experiments.commands import app as experiments
from bench.federation.commands import app as federation
from bench.limits.commands import app as limits
from bench.memory.commands import app as memory
from bench.network.commands import app as network
from bench.outages.commands import app as outages
from bench.privacy.commands import app as privacy
from bench.project.commands import app as project
from bench.rounds.commands import app as rounds
from bench.simulation.commands import app as simulation
from bench.stragglers.commands import app as stragglers

_PANELS = {
    "Rounds": rounds,
    "Slow workers": stragglers,
    "Failures": outages,
    "Network": network,
    "Disks": disks,
    "Memory": memory,
    "Limits on input": limits,
    "Privacy": privacy,
    "Simulation": simulation,
    "Evaluation": evaluation,
    "Analyses": analyses,
    "Hub and sites": federation,
    "Project": project,
}

app = typer.Typer(
    help="Measure FedCore. A benchmark prints its result as JSON, and its progress on stderr.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)
for title, subject in _PANELS.items():
    for command in subject.registered_commands:
        command.rich_help_panel = title
    app.add_typer(subject)
app.add_typer(experiments, name="experiment", rich_help_panel="Project")

if __name__ == "__main__":
    app(prog_name="python -m bench")
