"""Pool the workers' evaluations of a global model into one `VersionEvaluated` event."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import allowed_samples, sample_bound
from fedcore.engine.state import Stage
from fedcore.metrics.pooling import ClientMetrics, combine, find_partial
from fedcore.protocol.events import VersionEvaluated
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import UpdateReport
    from fedcore.spec import Spec


def evaluation_of(
    features: Iterable[Feature], report: UpdateReport, worker: Worker, spec: Spec
) -> ClientMetrics | None:
    """Return the validation metrics of a report, or None if it has none.

    Their weight is capped by `allowed_samples`.
    """
    samples = min(
        report.eval_samples,
        allowed_samples(features, report, sample_bound(spec, worker, evaluation=True)).stop - 1,
    )
    evaluation = ClientMetrics.of_evaluation(report)._replace(samples=samples)
    return None if evaluation.is_empty else evaluation


def summarize_evaluation(
    state: SharedState,
    features: Iterable[Feature],
    version: int,
    own: Mapping[int, ClientMetrics],
    tests: Mapping[int, ClientMetrics],
) -> VersionEvaluated:
    """Pool the evaluations of a global model, and return the event for the caller to record.

    ``own`` has the validation metrics of the workers that train, and ``tests`` the test metrics of
    those that only evaluate, by index.
    """
    validation, test = (combine(one for _, one in sorted(given.items())) for given in (own, tests))
    values, pooled, details, resolution = validation.pool()
    tested = test.pool()
    own_names = {*values, *validation.failed}
    server = {
        f"server_{name}"
        if name in own_names or (state.spec.workers.evaluators and name.startswith(TEST_PREFIX))
        else name: value
        for name, value in state.server_metrics.items()
    }
    # Drop validation metrics named `test_*`: they would be mistaken for test-set results.
    hidden = [
        name
        for name in (*own_names, *details)
        if state.spec.workers.evaluators and name.startswith(TEST_PREFIX)
    ]
    # A masked sum always has several organizations.
    unmasked = own if state.spec.masking is None else {}
    intervals = validation.find_intervals(values, noisy=state.has_noisy_metrics)
    event = VersionEvaluated(
        version=version,
        samples=validation.samples,
        workers=len(own),
        final=state.stage is Stage.EVALUATING or None,
        clients=validation.clients or None,
        test_samples=test.samples or None,
        metrics=_merge(values, hidden, tested.values) | server,
        intervals=_merge(intervals, hidden, test.find_intervals(tested.values)) or None,
        server=[*server] or None,
        metric_samples=_merge(
            find_partial(own.values(), values, pooled),
            hidden,
            find_partial(tests.values(), *tested[:2]),
        )
        or None,
        single_site=[
            *_merge(
                _find_sole_sites(state.spec, unmasked), hidden, _find_sole_sites(state.spec, tests)
            )
        ]
        or None,
        failed=[*_merge(dict.fromkeys(validation.failed), hidden, dict.fromkeys(test.failed))]
        or None,
        noisy=[name for name in values if name not in hidden and state.has_noisy_metrics] or None,
        pooled=[*_merge(dict.fromkeys(pooled), hidden, dict.fromkeys(tested.pooled))] or None,
        details=_merge(details, hidden, tested.details) or None,
        resolution=_merge(resolution, hidden, tested.resolution) or None,
    )
    return note_evaluation(state, features, event)


def note_evaluation(
    state: SharedState, features: Iterable[Feature], event: VersionEvaluated
) -> VersionEvaluated:
    """Pass an evaluation through the features, store it as the job's latest one, and return the
    resulting event.
    """
    for feature in features:
        event = feature.on_evaluated(event)
    state.metrics, state.metrics_version, state.evaluation = (
        dict(event.metrics),
        event.version,
        event,
    )
    return event


def _find_sole_sites(spec: Spec, given: Mapping[int, ClientMetrics]) -> dict[str, str]:
    """Return the site of each metric that nobody else has reported, in a job with several sites."""
    if len(spec.workers.sites) <= 1:
        return {}
    sites = {index: site.name for site in spec.workers.sites for index in site.slots}
    holders: dict[str, set[str]] = {}
    for index, one in given.items():
        for name in (*one.metrics, *(one.statistics or ())):
            holders.setdefault(name, set()).add(sites.get(index, ""))
    return {name: site for name, (site, *others) in sorted(holders.items()) if site and not others}


def _merge(
    own: Mapping[str, Any], hidden: Sequence[str], tests: Mapping[str, Any]
) -> dict[str, Any]:
    return {name: value for name, value in own.items() if name not in hidden} | {
        TEST_PREFIX + name: value for name, value in tests.items()
    }
