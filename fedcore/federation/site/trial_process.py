"""Try an offered job on a site's data.

It opens no connection, spends no privacy budget, and records no release.
"""

from __future__ import annotations

import difflib
import json
import os
import shlex
from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore._util.extras import EXTRAS
from fedcore._util.text import count
from fedcore.analyses.errors import DisclosureRiskError
from fedcore.analyses.statistics.description import explain_others
from fedcore.analyses.statistics.release_log import ReleaseLog
from fedcore.analyses.statistics.summary import OTHERS
from fedcore.analyses.tables import read_table
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import CREATING_TASK
from fedcore.client.options import WorkerOptions
from fedcore.federation.offers import Offer
from fedcore.federation.site.approved_files import read_approved_files, record_outputs
from fedcore.federation.site.policy import read_policy
from fedcore.federation.site.records import Finding, TrialOutcome
from fedcore.federation.site.rows_per_person import has_one_row_per_person
from fedcore.federation.site.trials import OFFER, OUTCOME, POLICY
from fedcore.privacy.task_runner import runner_class
from fedcore.protocol.messages import TaskKind, TaskOrder, Welcome
from fedcore.protocol.seeds import init_seed
from fedcore.shipping.requirements import missing_requirements
from fedcore.tasks.errors import TableError
from fedcore.worker.entrypoint import import_entrypoint
from fedcore.worker.trial import train_briefly

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore.analyses.statistics.summary import Summary
    from fedcore.client.task_runner import TaskRunner

_MAX_PROBLEM_CHARS = 1000
_ASK_ORGANIZER = (
    "Check that the data is as agreed. If it is, send this error to the organizer, without any "
    "values that it quotes."
)


def try_offer(folder: Path, site_dir: Path, job_dir: Path | None, data_dir: Path | None) -> None:
    """Carry out the trial that `fedcore.federation.site.trials` has prepared in a folder, and write
    its outcome there.
    """
    (folder / OUTCOME).write_text(
        _SiteTrial(folder, site_dir, job_dir, data_dir).run().model_dump_json(), "utf-8"
    )


class _SiteTrial:
    def __init__(
        self, folder: Path, site_dir: Path, job_dir: Path | None, data_dir: Path | None
    ) -> None:
        self._folder, self._site_dir = folder, site_dir
        self._offer = offer = Offer.model_validate_json((folder / OFFER).read_bytes())
        self._policy = read_policy(folder / POLICY)
        self._grant = grant = self._policy.admit_offer(self._policy.jobs[0], offer)
        # Unlike `Grant.apply`, this keeps the privacy ledger and the release log in the trial's
        # folder.
        self._rules = replace(grant.dataset.rules, releases=folder / "releases" / grant.name)
        self._path = grant.dataset.path or data_dir
        self._options = WorkerOptions(
            coordinator="http://localhost",
            entrypoint=offer.entrypoint,
            job_dir=job_dir,
            data_dir=self._path,
            state_dir=folder / "state",
        ).with_dataset(self._rules, has_one_row_per_person)
        self._outcome = TrialOutcome(state="passed")
        self._change = f"fedcore site add-dataset {grant.name}"

    def run(self) -> TrialOutcome:
        try:
            errors = [*self._check_setup()] or [*self._check_task()]
        except (Exception, SystemExit) as error:  # noqa: BLE001 - whatever it is, the steward has to see it
            errors = [self._explain(error)]
        return (
            self._outcome.model_copy(update={"state": "failed", "errors": tuple(errors)})
            if errors
            else self._outcome
        )

    def _check_setup(self) -> Iterator[Finding]:
        rule, path, project = self._grant.rule, self._path, self._offer.project
        if path is None and self._grant.disclosure.is_built_in:
            yield Finding(
                problem="This site has no dataset.",
                remedy="Ask your administrator to run: fedcore site add-dataset NAME PATH",
            )
        if path is not None and not os.access(path, os.R_OK):
            yield Finding(
                problem=(
                    f"The dataset {self._grant.name} should be at {path}, which does not exist or "
                    "cannot be read."
                ),
                remedy=(
                    "Ask your administrator to restore it, or to correct the path with: "
                    f"{self._change} PATH"
                ),
            )
        if rule.approved is not None and rule.approved.from_hub:
            if missing := missing_requirements(() if project is None else project.requirements):
                yield _lacks_packages(missing)
            return
        files = read_approved_files(self._offer.entrypoint, None, self._policy.own_files)
        record_outputs(files, self._policy.own_files)
        if files.sha256 != rule.code_sha256:
            yield Finding(
                problem=(
                    "The code that a worker finds is not the code that this site has installed."
                ),
                remedy=(
                    "Ask your administrator to install the same version of FedCore and of the "
                    "task wherever the launcher runs."
                ),
            )

    def _check_task(self) -> Iterator[Finding]:
        offer, grant, index = self._offer, self._grant, min(self._offer.indexes, default=0)
        welcome = Welcome(
            session="",
            run_id="trial",
            index=index,
            replicas=offer.replicas,
            seed=json.loads(offer.settings.get("seed", "0")),
            heartbeat_seconds=5,
            parameters=offer.parameters,
            methods=json.loads(offer.settings.get("methods", "null")),
            privacy=offer.privacy,
            evaluator=max(index - offer.replicas, 0) if offer.evaluate_only else None,
            trained_privately=json.loads(offer.settings.get("trained_privately", "null")),
        )
        (state_dir := self._folder / "state" / "task").mkdir(parents=True)
        runner = runner_class(welcome)(
            import_entrypoint(self._options), grant.rule.pin(welcome), self._options, state_dir
        )
        if grant.disclosure.is_built_in:
            getattr(runner.task, "check_data", lambda: None)()
            self._check_releases()
        known = runner.abilities
        if not (known.eval_samples_unknown if offer.evaluate_only else known.samples_unknown):
            self._outcome.samples = samples = (
                known.eval_samples if offer.evaluate_only else known.samples
            )
            if samples < (needed := grant.min_samples("train")):
                problem = (
                    f"The job would use {count(samples, 'record')}, but the rules of the dataset "
                    f"require at least {needed}."
                )
                yield Finding(
                    problem=problem,
                    remedy="Check that the export is complete. If it is, decline the request.",
                )
                return
        if (
            TaskKind.EVALUATE in known.tasks
            and not known.eval_samples_unknown
            and known.eval_samples < grant.dataset.min_count
        ):
            problem = (
                "No validation metric will leave this site: it has fewer than "
                f"{grant.dataset.min_count} validation records."
            )
            self._warn(
                problem, "Tell the organizer, who can set aside more records for validation."
            )
        # Otherwise the hub has the inputs.
        if (
            TaskKind.INIT in known.tasks
            and welcome.methods is None
            and offer.initial_weights is None
        ):
            self._train(runner, welcome)

    def _train(self, runner: TaskRunner, welcome: Welcome) -> None:
        file, _ = runner.initialize(TaskOrder(kind=TaskKind.INIT, seed=init_seed(welcome.seed)))
        train_briefly(runner, welcome, 1.0, file)
        report = runner.evaluate(TaskOrder(kind=TaskKind.EVALUATE, round=1), file)
        self._outcome.metrics = names = tuple({**report.metrics, **report.statistics})
        if self._offer.main_metric not in {None, *names} and self._offer.privacy is None:
            self._warn(
                (
                    f"The job needs the metric {self._offer.main_metric}, but its code did not "
                    "report it."
                ),
                "Tell the organizer.",
            )

    def _check_releases(self) -> None:
        releases = ReleaseLog.of(self._rules).released()
        earlier = ReleaseLog(self._site_dir / "releases" / self._grant.name).released()
        self._outcome.releases = tuple(one.id for one in releases)
        table = None
        for release in releases:
            groups = {} if release.summary is None else release.summary.by
            self._check_groups(groups)
            for name, column in (
                release.summary.columns.items() if release.summary is not None else ()
            ):
                if column.absent:
                    self._outcome.warnings += (
                        self._lacks_column(
                            name, " The statistics of this column will leave out this site."
                        ),
                    )
                elif not column.count:
                    why = (
                        "its values are not of the kind that the job expects"
                        if column.mismatched
                        else column.reason or "it is empty"
                    )
                    self._warn(
                        f"This site will send no statistics of the column {name}: {why}.",
                        "If that is a mistake, correct the export.",
                    )
                elif column.categories.get(OTHERS) and not groups and self._path is not None:
                    table = (
                        read_table(self._path, person=self._rules.person)
                        if table is None
                        else table
                    )
                    self._warn(
                        *explain_others(
                            table,
                            name,
                            tuple(release.question[name]),
                            self._rules.person,
                            self._rules.min_count,
                        )
                    )
            if release.id in {one.id for one in earlier}:
                continue
            if risks := release.risks(earlier):
                self._outcome.risks += tuple(risks)
                problem = (
                    "Together with earlier results, this one could reveal individuals "
                    f"({'; '.join(risks[:3])})."
                )
                self._warn(
                    problem,
                    (
                        "Ask the organizer to use the same people as before, or wait until more "
                        "data has changed."
                    ),
                )
            elif release.summary is not None and (
                titles := [one.title for one in earlier if one.summary is not None]
            ):
                problem = (
                    f"This dataset has already released {'; '.join(titles)}. The organizer can "
                    "compare those with the new ones."
                )
                self._warn(problem, "Approve only if the study needs both.")

    def _check_groups(self, groups: dict[str, Summary]) -> None:
        remedy = (
            "Check that the export uses the agreed codes. If it does, there is nothing to do: the "
            "results will show the gap."
        )
        for label, part in groups.items():
            if not part.rows:
                self._warn(
                    (
                        f"The group {label} will leave out this site: it, or all others, have too "
                        "few people here."
                    ),
                    remedy,
                )
            elif names := [
                name
                for name, column in part.columns.items()
                if column.suppressed or OTHERS in column.categories
            ]:
                self._warn(
                    (
                        f"In the group {label}, rare or unlisted values will hide some or all of "
                        f"{', '.join(names)}."
                    ),
                    remedy,
                )

    def _warn(self, problem: str, remedy: str) -> None:
        self._outcome.warnings += (Finding(problem=problem, remedy=remedy),)

    def _explain(self, error: BaseException) -> Finding:
        chain = [error]
        while (origin := chain[-1].__cause__) is not None and origin not in chain:
            chain.append(origin)
        failed_imports = [cause for cause in chain if isinstance(cause, ModuleNotFoundError)]
        if failed_imports:
            if self._grant.disclosure.is_built_in:
                return _lacks_packages(EXTRAS["tables"].split())
            modules = (cause.name for cause in failed_imports if cause.name)
            return _lacks_module(next(modules, "a module"))
        text = _error_text(error)[:_MAX_PROBLEM_CHARS].rstrip(".")
        if unreadable := next((one for one in chain if isinstance(one, TableError)), None):
            remedy = (
                "Ask your administrator to correct the export, or to declare its format with: "
                f"{self._change} --format KEY=VALUE"
            )
            return Finding(
                problem=f"The table cannot be read: {str(unreadable)[:_MAX_PROBLEM_CHARS]}",
                remedy=remedy,
            )
        if present := self._read_columns():
            for name in (self._rules.person, *(self._grant.disclosure.columns or ())):
                if name and name not in present and name in text:
                    return self._lacks_column(name)
        if isinstance(error, DisclosureRiskError):
            remedy = (
                "Ask the organizer to merge rare categories or to leave out a variable, or "
                "decline. This rule protects individuals."
            )
            return Finding(problem=f"The result could reveal individuals: {text}.", remedy=remedy)
        return Finding(
            problem=f"The job does not work with this site's data: {text}.", remedy=_ASK_ORGANIZER
        )

    def _read_columns(self) -> list[str]:
        if self._path is None or not self._grant.disclosure.is_built_in:
            return []
        try:
            return read_table(self._path, person=self._rules.person).columns
        except (OSError, ValueError):
            return []

    def _lacks_column(self, name: str, consequence: str = "") -> Finding:
        columns = {column.casefold(): column for column in self._read_columns()}
        similar = "".join(
            f"The table has {columns[one]}. "
            for one in difflib.get_close_matches(name.casefold(), columns, n=1)
        )
        other = (
            f"run {self._change} --person COLUMN"
            if name == self._rules.person
            else "ask the organizer to leave it out"
        )
        return Finding(
            problem=f"The table has no column {name}.{consequence}",
            remedy=f"{similar}Add or rename the column in the export, or {other}.",
        )


def _lacks_packages(requirements: list[str]) -> Finding:
    return Finding(
        problem=f"The job needs packages that are not installed: {', '.join(requirements)}.",
        remedy=(
            "Ask your administrator to check that they can be trusted, and then to run: pip "
            f"install {shlex.join(requirements)}"
        ),
    )


def _error_text(error: BaseException) -> str:
    """Return what the steward reads about an error, including details that may quote data."""
    if not isinstance(error, WorkerExitError):
        return str(error)
    status = error.status
    # A steward need not know that a job starts by creating a task.
    summary = status.failure if status.action == CREATING_TASK else status.message
    return ": ".join(filter(None, (summary, status.detail)))


def _lacks_module(name: str) -> Finding:
    return Finding(
        problem=f"The code imports {name}, which is not installed.",
        remedy=(
            "Ask the organizer which package provides it, and your administrator to check and "
            "install that package."
        ),
    )
