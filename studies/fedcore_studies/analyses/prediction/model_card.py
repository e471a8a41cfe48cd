"""Describe a model for those who receive it, from the records beside its file.

References
----------
Mitchell et al., Model Cards for Model Reporting, FAT* 2019, arXiv:1810.03993.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from jinja2 import Template

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.text import one_line
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, MODEL, RESULTS, SITE_REPORT
from fedcore.reporting.interval_formatting import with_interval
from fedcore.reporting.shared_phrases import is_test_metric, metric_source
from fedcore.reporting.write_report import read_summary
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.stored_job import load_stored_job
from fedcore.version import build_version
from fedcore_studies.analyses.base.result import RESULT_FILE, AnalysisResult

if TYPE_CHECKING:
    from fedcore_studies.analyses.prediction.models import TableModel


@dataclass(frozen=True, slots=True)
class _Provenance:
    facts: dict[str, object] = field(default_factory=dict)
    metrics: dict[str, str] = field(default_factory=dict)
    caveats: list[str] = field(default_factory=list)


def model_card(model: TableModel, file: Path) -> str:
    """Return the card as Markdown.

    The file may be in a run directory, in a site's job folder, or on its own.
    """
    provenance = _Provenance()
    if file.name in {MODEL, BEST_MODEL} and file.with_name(EVENTS).exists():
        provenance = _read_run(file.parent, is_best=file.name == BEST_MODEL)
    elif file.name == MODEL and file.with_name(SITE_REPORT).exists():
        report = json.loads(file.with_name(SITE_REPORT).read_bytes())
        provenance = _Provenance({name: report.get(name) for name in ("job", "result", "ended")})
    provenance.facts[f"SHA-256 of {file.name}"] = hash_file(file)
    provenance.facts["exported by"] = f"FedCore {build_version()}"
    source = (Path(__file__).parent / "templates/README.md.j2").read_text("utf-8")
    template = Template(source, trim_blocks=True, keep_trailing_newline=True, finalize=_escape)
    return str(template.render(model=model, origin=provenance))


def _read_run(run_dir: Path, *, is_best: bool) -> _Provenance:
    summary = read_summary(run_dir)
    spec = load_stored_job(run_dir).spec
    facts: dict[str, object] = {"job": summary.job, "result": summary.phase}
    if spec.study is not None:
        facts |= {
            "study": spec.study.title,
            "purpose": spec.study.purpose,
            "contact": spec.study.contact,
        }
    caveats = describe_caveats(summary)
    result_file = run_dir / RESULTS / RESULT_FILE
    if result_file.exists():
        result = AnalysisResult.model_validate_json(result_file.read_bytes())
        facts["data"] = result.account
        caveats += result.warnings

    rounds = summary.rounds_completed
    values = summary.metrics or {}
    intervals = summary.metrics_intervals
    if is_best:
        caveats.append(
            f"this model was selected for its {summary.main_metric}, so that value is optimistic"
        )
        intervals = {}  # only those of the final model are known
        values = {}
        if summary.best is not None:
            rounds = summary.best.round
            values = summary.best.metrics

    if spec.rounds:
        facts |= {
            "training sites": ", ".join(summary.sites),
            "rounds": rounds,
            "secure aggregation": "no" if spec.masking is None else "yes",
            "differential privacy": "no" if spec.privacy is None else "yes",
        }
    else:
        caveats.append(
            "this job only evaluated the model; export the job that trained it for a record of "
            "the training"
        )
    facts["validation sites"] = ", ".join(summary.validation_sites)

    metrics = {}
    for name, value in values.items():
        if name in summary.metrics_server:
            continue
        if is_test_metric(name, summary.evaluators):
            source = "validation data"  # it may be the very table that the model was trained on
        else:
            source = metric_source(name, summary.metrics_pooled or None, 0, summary.metrics_noisy)
        label = f"{name.removeprefix('test_')} ({source})"
        metrics[label] = with_interval(value, intervals.get(name))
    return _Provenance(facts, metrics, caveats)


def _escape(value: object) -> str:
    """Keep the text of a model or job from becoming markup."""
    return re.sub(r"[\\`*|<\[]", r"\\\g<0>", one_line(str(value)))
