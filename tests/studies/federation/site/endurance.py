"""Measure how a site bears a long study, and a hub's costly offers.

``python -m tests.studies.federation.site.endurance jobs`` compares the CPU time of job 1,000 with
that of job 10. ``withdrawal`` measures how soon workers are told to stop while 100 costly offers
arrive. Both need ``PYTHONPATH=tests``.

The runner, store, audit log, inspections, copies, trials and receipts are real. This process plays
the hub and the workers, whose time does not depend on the site's history and would hide a slowdown.
"""

import argparse
import json
import random
import statistics
import tempfile
import threading
import time
from contextlib import closing
from pathlib import Path

from fedcore.shipping.archive import pack_files
from fedcore.spec import StudySpec
from fedcore.spec.sections.codebook import Codebook
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site import runner
from fedcore_studies.federation.site.agent import lifecycle
from fedcore_studies.federation.site.gate.audit import AUDIT, write_audit
from fedcore_studies.federation.site.inspection import InspectionProcess, inspect_offer
from support.waiting import eventually
from tests.studies.federation.console.test_study import terms
from tests.studies.federation.site.conftest import SteppedSite
from tests.studies.federation.site.test_consent import ENDED, regression

VARIABLES = {"ill": {}} | {f"x{number}": {"label": f"Measure {number}"} for number in range(49)}
STUDY = StudySpec(
    terms=terms(sites=["clinic"], jobs=10_000, secure_aggregation=False, results_by_site=True)
)
COMPARED_JOBS = 15
LINES_PER_JOB = 30


def make_offer(number):
    name = f"job-{number}"
    formula = f"ill ~ x{number % 49}"
    return regression(
        formula, variables=VARIABLES, study=STUDY, dataset="stays", uid=name, name=name
    )


def open_site(folder):
    """Return a site that has approved the study, and is running its job 0."""
    folder.mkdir()
    draw = random.Random(0)
    rows = [[row % 2, *(draw.gauss() for _ in range(49))] for row in range(200)]
    lines = [",".join(map(str, row)) for row in [VARIABLES, *rows]]
    (folder / "stays.csv").write_text("\n".join(lines))
    site = SteppedSite(folder)
    site.set_policy(datasets={"stays": {"path": "stays.csv"}})
    site.files["results"] = pack_files({"coefficients.csv": b"term,estimate\nx,1\n"})
    site.offer(make_offer(0))
    assert site.approve("job-0").state == "approved"
    return site


def run_job(site, number):
    """Take a job from its offer to its receipt, and return the CPU seconds."""
    started = time.process_time()
    offer = make_offer(number)
    site.hub.answer = ((offer,), "")
    site.settle()
    [(job_id, _)] = site.running
    for _ in range(LINES_PER_JOB):
        write_audit(site.state_dir / AUDIT, "sent", sync=False, id=job_id, report={})
    site.end(ENDED, offer.name)
    site.hub.answer = ((offer.model_copy(update={"phase": "Succeeded"}),), "")
    site.settle()
    assert site.hub.report.states == {offer.uid: "done"}
    assert (site.state_dir / job_id / "receipt.html").exists()
    return time.process_time() - started


def measure_jobs(folder):
    lifecycle.MAX_CHANGES_PER_DAY = 10_000  # these jobs would be spread over months
    with closing(open_site(folder / "young")) as young, closing(open_site(folder / "old")) as old:
        for number in range(10):
            run_job(young, number)
        for number in range(1000):
            run_job(old, number)
        # The two sites take turns, so that the machine's load affects both alike.
        pairs = [(run_job(young, 10 + n), run_job(old, 1000 + n)) for n in range(COMPARED_JOBS)]
        early, late = map(statistics.median, zip(*pairs, strict=True))
        store_bytes = old.steward.store.database.path.stat().st_size
    return {
        "job_10_s": early,
        "job_1000_s": late,
        "ratio": late / early,
        "store_bytes": store_bytes,
    }


def make_costly_offer(number):
    """Return a valid offer with many long expressions, as JSON."""
    expression = " + ".join(f"log(x{term})" for term in range(20))
    derived = {f"d{index}": {"value": f"{expression} + {number}"} for index in range(60)}
    codebook = Codebook(variables=VARIABLES, derived=derived)
    offer = make_offer(number)
    changes = {
        "study": STUDY.model_copy(update={"codebook": codebook}),
        "parameters": offer.parameters
        | {"codebook": codebook.model_dump_json(exclude_defaults=True)},
    }
    return offer.model_copy(update=changes).model_dump_json(exclude_defaults=True)


def time_withdrawal(site, texts, arrived):
    """Return the seconds until workers are signaled, if so many offers are in by the withdrawal."""
    study_id = site.steward.job("job-0").study_id
    site.hub.answer = ((make_offer(0), *map(Offer.model_validate_json, texts)), "")
    signaled = threading.Event()
    site.runner._processes.monitor.send = lambda *_: signaled.set()

    def run_site():
        while not signaled.is_set():
            site.runner.wait(runner._LOOK_SECONDS)
            site.runner.step()

    loop = threading.Thread(target=run_site)
    loop.start()
    for count in range(arrived + 1):
        eventually(lambda count=count: len(site.runner._plan.state.jobs) > count)
    started = time.monotonic()
    site.steward.decline(study_id, "Data Steward")
    signaled.wait()
    seconds = time.monotonic() - started
    loop.join()
    return seconds


def measure_withdrawal(folder):
    texts = [make_costly_offer(number) for number in range(1, 101)]
    figures = {"offer_bytes": len(texts[0])}
    for offered, arrived in (0, 0), (100, 1), (100, 95):
        with closing(open_site(folder / str(arrived))) as site:
            site.runner._inspector.process = InspectionProcess()
            figures[f"after_{arrived}_of_{offered}_s"] = time_withdrawal(
                site, texts[:offered], arrived
            )
    started = time.process_time()
    assert inspect_offer(Offer.model_validate_json(texts[0])).obstacle is None
    return figures | {"one_inspection_cpu_s": time.process_time() - started}


if __name__ == "__main__":
    measurements = {"jobs": measure_jobs, "withdrawal": measure_withdrawal}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measurement", choices=measurements)
    with tempfile.TemporaryDirectory() as temporary:
        print(json.dumps(measurements[parser.parse_args().measurement](Path(temporary))))
