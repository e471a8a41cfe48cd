"""Delete what a job has made of a site's rows, once its steward has withdrawn.

A job's code may copy rows into any file that it can write. Its *work* is all of those files, with
the checkpoints, client states and answers that its workers have saved. The *records* of what the
job has spent stay, because a new approval must not grant that again. They are the counts of
requests, the sums, the ledgers, the contract, the keys and the audit log.
"""

from __future__ import annotations

import errno
import os
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.lock import lock_file
from fedcore._util.process.log import log_event
from fedcore.protocol.run_files import STATE
from fedcore.reporting.baseline_comparison import COMPARISON
from fedcore_studies.federation.site.gate.request_record import forget_answers
from fedcore_studies.federation.site.job_folder import DATA, POLICY

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from fedcore_studies.federation.site.decisions import DecisionLog
    from fedcore_studies.federation.site.policy import SitePolicy
    from fedcore_studies.federation.site.records import JobRecord
    from fedcore_studies.federation.site.settings import SiteSettings
    from fedcore_studies.federation.site.store.site_store import SiteStore

WHAT_GOES = (
    "Your site deletes the copies of your data, the checkpoints, the saved updates, the workers' "
    "logs, and all files that the code has written here, including any personal model. Copy what "
    "you still need first. The final model, the results, the audit log and the records of spent "
    "privacy budget stay."
)
"""What a steward is told before a withdrawal."""

_WORKERS_OWN = ".fedcore"
"""The folder in a worker's state directory that has its records and its saved work."""
_SAVED_FILES = ("checkpoint", "update", "model-buffer")
"""How the files with saved work in that folder begin. All of its subfolders have work too."""
_CODES_OWN = "task"
"""The folder that code from a hub gets as its state directory."""
_CODES_KEY = ".secret"
"""It decides who is held out. With a new one, those people would be trained on."""
_RESULTS = {COMPARISON, COMPARISON.replace(".json", ".html")}


class Withdrawals:
    """Follows a steward's decisions, and deletes the work of the jobs that are withdrawn."""

    def __init__(self, settings: SiteSettings, store: SiteStore) -> None:
        self._settings = settings
        self._store = store
        self._last_decision = 0
        """Number of the latest decision that has been looked at."""
        self._due: dict[str, JobRecord] = {}
        """By ID, the withdrawn jobs that may still have work."""
        self._logged: set[str] = set()

    def delete_data_copies(self, jobs: Collection[JobRecord], policy: SitePolicy) -> None:
        """Delete the copies of tables that workers have left in a crash. Each start makes one."""
        # A store that was lost or restored lacks some jobs.
        folders = GuardedPath(self._settings.state_dir).list_folders()
        job_ids = {folder.name for folder in folders if (folder / POLICY).exists()}
        for job_id in job_ids | {job.id for job in jobs}:
            for folder in self._list_folders(job_id, policy):
                (folder / DATA).discard()

    def sync(
        self,
        decisions: DecisionLog,
        policy: SitePolicy | None,
        running: Collection[str],
        unsettled: Collection[str],
    ) -> None:
        """Delete the work of each withdrawn job whose ID is not among the ``running``.

        A job in ``unsettled`` may still have a process on another machine, so this is repeated.

        Raises
        ------
        OSError, SiteStoreError
            Some work is left. The next call tries again.
        """
        self._take_decisions(decisions)
        errors = []
        for job in list(self._due.values()):
            if not _is_withdrawn(job, decisions):  # it has been approved again
                del self._due[job.id]
                self._logged.discard(job.id)
            elif job.id not in running:
                try:
                    is_deleted = self._delete_work(job, policy)
                except OSError as error:
                    errors.append(error)
                    continue
                # Only the policy says whether a launcher has a folder too.
                if is_deleted and policy is not None and job.id not in unsettled:
                    del self._due[job.id]
        if errors:
            raise errors[0]

    def _take_decisions(self, decisions: DecisionLog) -> None:
        """Find the jobs that new decisions have withdrawn. After a start, all decisions are new."""
        if not decisions.entries or decisions.entries[-1].number == self._last_decision:
            return
        new = [entry for entry in decisions.entries if entry.number > self._last_decision]
        if any(entry.action in {"declined", "withdrew"} for entry in new):
            site = self._store.read_site(with_archive=True)
            for job in site.jobs if site else ():
                if job.started_at is not None and _is_withdrawn(job, decisions):
                    self._due[job.id] = job
        self._last_decision = decisions.entries[-1].number

    def _delete_work(self, job: JobRecord, policy: SitePolicy | None) -> bool:
        """Delete a job's work, or return False if a worker from before a crash is still exiting."""
        folders = self._list_folders(job.id, policy)
        state = folders[0] / STATE
        with ExitStack() as locks:
            for file in _list_entries(state):
                if file.name.startswith(".") and file.name.endswith(".lock"):
                    lock = lock_file(file)
                    if lock is None:
                        return False
                    locks.callback(os.close, lock)

            # The answers come last. Forbidding their repetition needs room on the disk.
            work = [path for folder in folders for path in _list_work(folder)]
            for path in work:
                path.discard()
            for folder in _list_entries(state):
                if folder.name.endswith(".requests"):
                    forget_answers(folder)

        for path in work:
            if path.exists():
                raise OSError(errno.EACCES, "cannot delete it after a withdrawal", str(path))
        if work and job.id not in self._logged:
            self._logged.add(job.id)
            log_event("work_deleted", job=job.offer.name)
        return True

    def _list_folders(self, job_id: str, policy: SitePolicy | None) -> list[GuardedPath]:
        """Return a job's folder, followed by those that it has in the folders of launchers."""
        folder = GuardedPath(self._settings.state_dir) / job_id
        folders = [folder, self._settings.locate_code(folder, policy)]

        # The policy may have had another launcher, to whose folder a link still leads.
        for worker in _list_entries(folder / STATE):
            link = worker / _CODES_OWN
            with suppress(OSError, IndexError):  # it is no such link
                target = link.read_link()
                shared_dir = target.parents[len(link.names) - 1]
                is_mirror = target == shared_dir.joinpath(*link.names) and target.is_absolute()
                if is_mirror and shared_dir.name == self._settings.shared_name:
                    folders.append(GuardedPath(shared_dir) / job_id)
        return list(dict.fromkeys(folders))


def _is_withdrawn(job: JobRecord, decisions: DecisionLog) -> bool:
    return decisions.on(job.id).declined or decisions.on(job.study_id).declined


def _list_work(folder: GuardedPath) -> Iterator[GuardedPath]:
    """Yield the files and folders with work in a job's folder, apart from the saved answers."""
    # 1. The copy of the table, and each worker's log, last message and copy of the project.
    for path in _list_entries(folder):
        if path.name == DATA or path.name.startswith("worker-"):
            yield path

    # 2. The workers' state directories. The files beside them are records.
    for worker in _list_entries(folder / STATE):
        if worker.name.startswith("."):
            continue
        for path in _list_entries(worker):
            if path.name == _WORKERS_OWN:
                yield from _list_saved_work(path)
            elif path.name == _CODES_OWN:
                yield from (file for file in _list_entries(path) if file.name != _CODES_KEY)
            elif path.name not in _RESULTS:
                yield path


def _list_saved_work(folder: GuardedPath) -> Iterator[GuardedPath]:
    """Yield a worker's saved work. Any other file could be a record, and so it stays."""
    if not folder.exists():
        return
    yield from folder.list_folders()
    for name in folder.list_files():
        # The name of a file that is being written begins with a dot.
        if name.removeprefix(".").startswith(_SAVED_FILES):
            yield folder / name


def _list_entries(folder: GuardedPath) -> list[GuardedPath]:
    """Return the content of a folder; nothing if it is missing, a file or a link."""
    try:
        return [folder / name for name in folder.list_names()]
    except OSError as error:
        if error.errno in {errno.ENOENT, errno.ENOTDIR, errno.ELOOP}:
            return []
        raise
