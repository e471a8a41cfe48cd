"""A site with its console. The test plays the hub, and steps the site's runner."""

import hashlib
import json
from contextlib import contextmanager

from typer.testing import CliRunner

from fedcore.protocol.auth.keys import coordinator_key, public_text, read_site_key
from fedcore.shipping.archive import pack_files
from fedcore.spec.analyses import BUILT_IN_ANALYSES, find_protocol
from fedcore.spec.sections.codebook import Codebook
from fedcore.spec.sections.study import StudySpec
from fedcore.supervision.supervisor import Exited
from fedcore_studies.cli.site import app
from fedcore_studies.federation.console.server import start_console
from fedcore_studies.federation.offers import CohortTerms, Offer, OfferedProject, Partner
from fedcore_studies.federation.site.gate.audit import AUDIT, write_audit
from fedcore_studies.federation.site.store.job_rows import write_job
from support.console import fetch
from tests.studies.federation.site.conftest import HUB, SteppedSite

REQUEST, RECEIPT = "requests/study", "history/study"
METHODS = ["sums"]
CODEBOOK = Codebook(variables={"age": {}, "ill": {}})
ROWS = "id,age,ill\n" + "".join(f"{row},{30 + row * 7 % 41},{row % 2}\n" for row in range(60))


class ServedSite(SteppedSite):
    def __init__(self, folder):
        (folder / "stays.csv").write_text(ROWS)
        super().__init__(folder)
        self.console = start_console(self.state_dir, folder / "site.yaml", 0)
        self.url = self.console.url

    def set_policy(self, dataset=(), **policy):
        stays = {"path": "stays.csv", "person": "id", **dict(dataset)}
        super().set_policy(
            **{"datasets": {"stays": stays}, "codeReviewers": ["Code Reviewer"], **policy}
        )

    @property
    def job(self):
        return self.steward.job("study")

    @property
    def decisions(self):
        return self.steward.decisions(self.job.id)

    def ask(self, others=("north", "south"), **changes):
        """Offer a regression with secure aggregation."""
        keys = {
            "clinic": read_site_key(self.folder / "clinic.key"),
            **{name: coordinator_key(name) for name in others},
        }
        partners = [
            Partner(name=name, indexes=[slot], public_key=public_text(key))
            for slot, (name, key) in enumerate(keys.items())
        ]
        study = {
            "title": "Age and illness",
            "purpose": "Find risk factors.",
            "contact": "Study office",
            "codebook": CODEBOOK,
        }
        study |= {
            name: changes.pop(name)
            for name in StudySpec.model_fields
            if name in changes and name != "metrics"
        }
        terms = {
            "uid": "u1",
            "name": "study",
            "coordinator_key": HUB.key,
            "indexes": [0],
            "replicas": 3,
            "rounds": 5,
            "epochs": 1,
            "study": StudySpec(**study),
            "dataset": "stays",
            "entrypoint": BUILT_IN_ANALYSES["regression"].task,
            "parameters": {"model": "logistic", "formula": "ill ~ age"},
            "algorithm": "strategy",
            "methods": METHODS,
            "settings": {"methods": json.dumps(METHODS)},
            "masked": True,
            "cohort": CohortTerms(workers=3, sites=partners, smallest=3, min_epochs=1),
        }
        terms |= changes
        if study["codebook"] is not None:
            codebook = study["codebook"].model_dump_json(exclude_defaults=True)
            terms["parameters"] = terms["parameters"] | {"codebook": codebook}
        offer = Offer(**terms, analysis_protocol=find_protocol(terms["entrypoint"]))
        return self.offer(*(other for other in self.offers if other.uid != offer.uid), offer)

    def ask_with_code(self, files=(), **changes):
        """Offer a training whose code comes from the hub."""
        archive = self.files["project"] = pack_files({"task.py": b"RATE = 1\n", **dict(files)})
        terms = {
            "entrypoint": "task:task",
            "parameters": {},
            "codebook": None,
            "methods": [],
            "settings": {"baselines": "true"},
        }
        terms |= {
            "metrics": ["accuracy"],
            "main_metric": "accuracy",
            "project": OfferedProject(sha256=hashlib.sha256(archive).hexdigest()),
        }
        return self.ask(**terms | changes)

    def finish(self, **changes):
        """Let the worker exit, and the hub report the end of the job."""
        self.ask(**{"phase": "Succeeded", "path": "/jobs/study", **changes})
        self.end(Exited("worker-0", 0))
        return self.offer(*self.offers)

    def get(self, path="", **headers):
        return fetch(self.url, path, **headers)

    def post(self, path=REQUEST, **form):
        if "version" not in form:
            form["version"] = self.job.version
        return fetch(self.url, path, {"by": "Data Steward", **form})

    def run(self, *words):
        """Run ``fedcore site``, let the runner act, and return the exit code and the output."""
        done = CliRunner().invoke(
            app, [*words, "--state-dir", str(self.state_dir)], input="y\n", catch_exceptions=False
        )
        self.look()
        return done.exit_code, " ".join(done.output.split())

    def read_request(self, path=REQUEST):
        """Open the request, and read it again once the runner has had its turn."""
        self.get(path)
        self.look()
        return self.get(path)

    def log(self, event, **fields):
        write_audit(
            self.state_dir / AUDIT, event, sync=False, **{"id": self.job.id, "index": 0, **fields}
        )

    def receive(self, files):
        folder = self.state_dir / self.job.id / "results"
        folder.mkdir(parents=True)
        for name, text in files.items():
            (folder / name).write_text(text)
        return folder

    @contextmanager
    def editing(self):
        """Change the job's record, until the runner writes it again."""
        job = self.job
        yield job
        with self.steward.store.database.transaction(writes=True) as connection:
            write_job(connection, job, is_archived=False)
