"""Try an offered job on a site's data.

It opens no connection and spends no privacy budget. For a built-in analysis, this is the check of
the dataset's thresholds.
"""

from __future__ import annotations

import os
import shlex
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore._util.extras import EXTRAS
from fedcore._util.files.sync import NO_SPACE
from fedcore._util.text import count
from fedcore.client.errors import WorkerExitError, until_uninterrupted
from fedcore.client.exit_status import CREATING_TASK, EXIT_DISK_FULL, PublicCause
from fedcore.client.options import WorkerOptions
from fedcore.privacy.task_runner import runner_class
from fedcore.protocol.messages import Order, OrderKind, Welcome, WorkOrder
from fedcore.protocol.seeds import init_seed
from fedcore.shipping.requirements import missing_requirements
from fedcore.tasks.errors import TableError, TaskRefusedError
from fedcore.tasks.sums import Parts, Sums, SumThreshold, check_allowance, describe_sum
from fedcore.worker.diagnosis import list_origins
from fedcore.worker.entrypoint import import_entrypoint
from fedcore.worker.trial import train_briefly
from fedcore_studies.analyses.errors import DataRule, DataRuleError, DisclosureRiskError
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.admission import admit_offer
from fedcore_studies.federation.site.frozen_data import DataVault
from fedcore_studies.federation.site.gate.row_minimum import RowMinimum
from fedcore_studies.federation.site.job_folder import POLICY
from fedcore_studies.federation.site.pauses import find_storage_error
from fedcore_studies.federation.site.policy import WorkLimits
from fedcore_studies.federation.site.records import TrialOutcome
from fedcore_studies.federation.site.rows_per_person import (
    find_sum_threshold,
    has_one_row_per_person,
)
from fedcore_studies.federation.site.trials import EXIT_STORAGE, OFFER, OUTCOME, TRIAL
from fedcore_studies.federation.site.verdicts import Finding, list_mismatches
from fedcore_studies.federation.site.worker_policy import WorkerPolicy
from fedcore_studies.sandbox.model_caches import find_cached_model

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore.client.task_runner import TaskRunner

_MAX_PROBLEM_CHARS = 1000
_ASK_ORGANIZER = (
    "Check that the data is as agreed. If it is, send this error to the organizer, without any "
    "values that it quotes."
)
_SANDBOX_REMEDIES = {
    PublicCause.SANDBOX: "Send this error to your administrator.",
    PublicCause.LAUNCHER: "Send this error to your administrator.",
    PublicCause.NO_PROGRESS: "Ask your administrator for a longer time limit in launcher.command.",
    PublicCause.LINK: (
        "The job would leave that data out. Ask your administrator to repair or remove the link. "
        "If its target belongs to the dataset, they can allow it with: fedcore site add-dataset "
        "NAME --link-target FOLDER"
    ),
    PublicCause.LIMIT: (
        "Ask the organizer what the code needs. If that is reasonable, your administrator can "
        "change the limits in the sandbox section of the site's policy."
    ),
}


def try_offer(folder: Path, site_dir: Path, job_dir: Path | None) -> int:
    """Carry out the trial that is prepared in a folder, and write its outcome there.

    Return the exit code, which is 0 unless the site's own storage has failed.
    """
    try:
        outcome = _SiteTrial(folder, site_dir, job_dir).run()
        (folder / OUTCOME).write_text(outcome.model_dump_json(), "utf-8")
    except OSError as error:
        return EXIT_DISK_FULL if error.errno in NO_SPACE else EXIT_STORAGE
    return 0


class _SiteTrial:
    def __init__(self, folder: Path, site_dir: Path, job_dir: Path | None) -> None:
        self._folder = folder
        self._site_dir = site_dir
        self._offer = offer = Offer.model_validate_json((folder / OFFER).read_bytes())
        self._policy = WorkerPolicy.read(folder / POLICY)
        # The agent has checked the site's limits. A worker's are in epochs, and would refuse steps.
        without_limits = self._policy.model_copy(update={"limits": WorkLimits()})
        self._grant = grant = admit_offer(without_limits, None, offer)
        # The secret is the worker's, so that the same people are held out. Unlike a worker,
        # this keeps the privacy ledger in the trial's folder.
        self._rules = replace(grant.dataset.rules, secret_file=site_dir / "secrets" / grant.name)
        self._path = grant.dataset.path
        self._options = WorkerOptions(
            coordinator="http://localhost",
            entrypoint=offer.entrypoint,
            job_dir=job_dir,
            data_dir=self._path,
            state_dir=folder / "state",
        ).with_dataset(self._rules, has_one_row_per_person)
        self._outcome = TrialOutcome(state="passed")
        self._sum_sizes: dict[str, int] = {}
        self._edit_command = f"fedcore site add-dataset {grant.name}"

    def run(self) -> TrialOutcome:
        """Return the trial's outcome. Raise OSError if the site's own storage has failed."""
        try:
            errors = [*self._check_setup()] or [*self._check_task()]
        except (Exception, SystemExit) as error:  # noqa: BLE001 - whatever it is, the steward has to see it
            # Only built-in code is believed, because such a fault is retried without being counted.
            fault = find_storage_error(list_origins(error), self._site_dir)
            if fault is not None and self._grant.disclosure.is_built_in:
                raise fault from None
            finding = self._explain(error)
            errors = [*list_mismatches(error.__cause__)] or [finding]
        if errors:
            self._outcome.state = "failed"
            self._outcome.errors = tuple(errors)
        return self._outcome

    def _check_setup(self) -> Iterator[Finding]:
        path = self._path
        project = self._offer.project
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
                    f"{self._edit_command} PATH"
                ),
            )
        is_built_in = self._grant.disclosure.is_built_in
        if project is not None and not is_built_in:
            missing = missing_requirements(project.requirements)
            if missing:
                self._outcome.lacks_packages = True
                yield _lacks_packages(missing)

    def _check_task(self) -> Iterator[Finding]:
        """Run the job's task as a worker would, and yield what keeps the site from taking part."""
        grant = self._grant
        welcome = self._offer.make_trial_welcome()

        # If the study has no frozen copy of the site's table yet, make a temporary one. The site
        # asks for that by providing `mappings`: how its columns translate to the study's variables.
        vault = DataVault(self._folder)
        if vault.mappings.exists():
            copy = vault.freeze(TRIAL, grant.dataset, self._offer.study.codebook)
            assert copy is not None
            self._options = self._options.model_copy(update={"data_dir": copy.path})

        # 1. Create the task. A built-in analysis reads its table and applies its thresholds.
        state_dir = self._folder / "state" / "task"
        state_dir.mkdir(parents=True)
        self._warn_of_uncached_models()
        isolated = self._policy.isolate_code(self._offer.entrypoint)
        runner = runner_class(welcome)(
            isolated or import_entrypoint(self._options),
            self._policy.pin(self._offer.entrypoint, welcome),
            self._options,
            state_dir,
            sums=Sums(self._add_up_alone, self._find_sum_threshold(welcome)),
        )
        if grant.disclosure.is_built_in:
            self._check_analysis(runner.task)

        # 2. Check that there are enough records. During the job, the gate (the part of the worker
        #    that checks everything that leaves the site) will demand the same minimum.
        abilities = runner.abilities
        training = None if abilities.samples_unknown else abilities.samples
        validation = None if abilities.eval_samples_unknown else abilities.eval_samples
        samples = validation if self._offer.evaluate_only else training
        self._outcome.samples = samples
        if samples is not None and samples < grant.min_samples("train"):
            yield self._explain_shortage(samples)
            return
        if training and not abilities.private:
            yield from self._check_rows(training, abilities.batch_size)
        has_few_held_out = validation is not None and validation < self._rules.min_count
        if OrderKind.EVALUATE in abilities.tasks and has_few_held_out:
            self._warn(
                "No validation metric will leave this site: it has fewer than "
                f"{self._rules.min_count} validation records.",
                "Tell the organizer, who can set aside more records for validation.",
            )

        # 3. Train briefly, unless that needs a strategy's request or a start file from the hub.
        needs_hub = welcome.methods is not None or self._offer.initial_weights is not None
        if OrderKind.INIT in abilities.tasks and not needs_hub:
            samples = until_uninterrupted(lambda: self._train(runner, welcome))

        # 4. If the task makes sums across sites, require a known and sufficient number of records.
        #    In the job, these sums leave before the gate has seen any count.
        if self._sum_sizes and samples is None:
            yield Finding(
                problem="The job makes sums across sites, but does not count its records.",
                remedy="Ask the organizer to pass samples to fedcore.epochs.",
            )
        elif self._sum_sizes and samples is not None and samples < grant.min_samples("train"):
            yield self._explain_shortage(samples)

    def _find_sum_threshold(self, welcome: Welcome) -> SumThreshold:
        """Return a threshold that withholds nothing, but needs ``people`` if a worker's would."""
        if not self._offer.study.sums or self._offer.evaluate_only:
            return SumThreshold()
        is_known = find_sum_threshold(welcome, self._options).rows is not None
        return SumThreshold(rows=0 if is_known else None)

    def _add_up_alone(self, name: str, arrays: Parts) -> Parts:
        """Return the site's own arrays, unless the gate would refuse their sum."""
        offer = self._offer
        size = describe_sum(name, arrays).size
        if offer.evaluate_only:
            return arrays
        # A start file may have the total already, so that nothing is added.
        may_be_stored = offer.initial_weights is not None
        if offer.study.sums or not may_be_stored:
            self._sum_sizes[name] = size
            check_allowance(self._sum_sizes.values(), offer.study.sums)
        if offer.privacy is not None and not may_be_stored:
            raise TaskRefusedError(f"the sum {name!r} would have no differential privacy")
        return arrays

    def _explain_shortage(self, samples: int) -> Finding:
        self._set_cause(DataRule.PEOPLE)
        return Finding(
            problem=f"The job would use {count(samples, 'record')}, but the rules of the "
            f"dataset require at least {self._grant.min_samples('train')}.",
            remedy="Check that the export is complete. If it is, decline the request.",
        )

    def _check_rows(self, samples: int, batch_size: int) -> Iterator[Finding]:
        """Yield a finding if the gate would refuse each round for using too few rows."""
        minimum = RowMinimum(self._grant.min_rows("train"), samples, batch_size, self._offer.steps)
        work = WorkOrder(epochs=self._offer.epochs, deadline_seconds=0)
        shortage = minimum.describe_shortage(work)
        if shortage:
            yield Finding(
                problem=f"The job trains too little: {shortage}.",
                remedy="Ask the organizer for more epochs or steps in each round.",
            )

    def _warn_of_uncached_models(self) -> None:
        approved = self._policy.approved
        # Without a sandbox, code can download what it needs.
        if approved.sandbox is None or not approved.sandbox.enabled:
            return
        for name in approved.pretrained_models:
            if find_cached_model(name) is None:
                self._warn(
                    f"The study names the pretrained model {name}, which this site has not cached.",
                    "Ask your administrator to download it as the site's user.",
                )

    def _train(self, runner: TaskRunner, welcome: Welcome) -> int:
        """Train and evaluate, and return the number of training samples."""
        file, _ = runner.initialize(Order(kind=OrderKind.INIT, seed=init_seed(welcome.seed)))
        samples = train_briefly(
            runner, self._policy.pin(self._offer.entrypoint, welcome), 1.0, file
        )
        report = runner.evaluate(Order(kind=OrderKind.EVALUATE, round=1), file)
        self._outcome.metrics = tuple({**report.metrics, **report.statistics})
        needed = self._offer.main_metric
        if needed and needed not in self._outcome.metrics and self._offer.privacy is None:
            problem = f"The job needs the metric {needed}, but its code did not report it."
            self._warn(problem, "Tell the organizer.")
        return samples

    def _check_analysis(self, task: Any) -> None:
        """Record a built-in analysis's counts of rows and its warnings, and run its own checks."""
        # A task that only evaluates may not know its rows before it has the model.
        rows = getattr(task, "rows", None)
        if rows is not None:
            self._outcome.account = [
                *rows.cohort.list_counts(self._offer.study.codebook),
                ("Outside the subset", rows.outside_subset),
                ("Incomplete", rows.incomplete),
                ("Used", len(rows.positions)),
            ]
            for warning in sorted(rows.warnings):
                self._warn(f"At this site, {warning}.", "Check the export and its mapping.")
        if hasattr(task, "check_data"):
            task.check_data()

    def _set_cause(self, rule: DataRule, variable: str = "") -> None:
        # Other code could put records into the fields of an error.
        if self._grant.disclosure.is_built_in:
            self._outcome.cause = rule.explain(variable)

    def _warn(self, problem: str, remedy: str) -> None:
        self._outcome.warnings += (Finding(problem=problem, remedy=remedy),)

    def _explain(self, error: BaseException) -> Finding:
        """Turn an error into advice for the steward, and note its kind in the outcome."""
        if isinstance(error, WorkerExitError) and error.status.cause in _SANDBOX_REMEDIES:
            self._outcome.is_sandbox_failure = True
            problem = f"The code cannot run: {error.status.message}."
            return Finding(problem=problem, remedy=_SANDBOX_REMEDIES[error.status.cause])

        chain = list_origins(error)
        failed_imports = [cause for cause in chain if isinstance(cause, ModuleNotFoundError)]
        if failed_imports:
            if self._grant.disclosure.is_built_in:
                return _lacks_packages(EXTRAS["tables"].split())
            modules = (cause.name for cause in failed_imports if cause.name)
            return _lacks_module(next(modules, "a module"))

        violation = next((cause for cause in chain if isinstance(cause, DataRuleError)), None)
        if violation is not None:
            self._set_cause(violation.rule, violation.variable)

        unreadable = next((cause for cause in chain if isinstance(cause, TableError)), None)
        if unreadable is not None:
            remedy = (
                "Ask your administrator to correct the export, or to declare its format with: "
                f"{self._edit_command} --format KEY=VALUE"
            )
            return Finding(
                problem=f"The table cannot be read: {str(unreadable)[:_MAX_PROBLEM_CHARS]}",
                remedy=remedy,
            )

        text = _error_text(error)[:_MAX_PROBLEM_CHARS].rstrip(".")
        if isinstance(violation, DisclosureRiskError):
            remedy = (
                "Ask the organizer to merge rare categories or to leave out a variable, or "
                "decline. This rule protects individuals."
            )
            return Finding(problem=f"The result could reveal individuals: {text}.", remedy=remedy)
        return Finding(
            problem=f"The job does not work with this site's data: {text}.", remedy=_ASK_ORGANIZER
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
