"""Pool the workers' evaluations of a global model into one `VersionEvaluated` event."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedcore.engine.sample_counts import max_eval_samples
from fedcore.engine.single_site_metrics import find_single_site_metrics
from fedcore.engine.state import Stage
from fedcore.metrics.pooling import ClientMetrics, combine, find_mismatched, find_partial
from fedcore.protocol.events import VersionEvaluated
from fedcore.protocol.messages import OrderKind
from fedcore.spec.indexes import format_indexes
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.metrics.pooling import PooledMetrics
    from fedcore.protocol.messages import ReportContent
    from fedcore.spec import Spec


def evaluation_of(spec: Spec, worker: Worker, content: ReportContent) -> ClientMetrics | None:
    """Return the validation metrics of a report, with a capped weight; None if it has none."""
    samples = min(content.eval_samples, max_eval_samples(spec, worker))
    evaluation = ClientMetrics.of_evaluation(content)._replace(samples=samples)
    return None if evaluation.is_empty else evaluation


@dataclass(frozen=True, slots=True)
class _MetricNames:
    """Puts validation, test and server metrics into one namespace."""

    has_evaluators: bool

    def is_reserved(self, name: str) -> bool:
        """Return whether a metric with this name would be mistaken for a result on the test set."""
        return self.has_evaluators and name.startswith(TEST_PREFIX)

    def merge(self, validation: Mapping[str, Any], test: Mapping[str, Any]) -> dict[str, Any]:
        """Join two mappings by metric. Validation metrics with a reserved name are dropped."""
        merged = {name: value for name, value in validation.items() if not self.is_reserved(name)}
        for name, value in test.items():
            merged[TEST_PREFIX + name] = value
        return merged

    def merge_names(self, validation: Iterable[str], test: Iterable[str]) -> list[str]:
        """Join two lists of metrics in the same way."""
        return list(self.merge(dict.fromkeys(validation), dict.fromkeys(test)))

    def rename_server_metrics(
        self, metrics: Mapping[str, float], taken: set[str]
    ) -> dict[str, float]:
        """Return a strategy's metrics, with a prefix where a name is taken or reserved."""
        renamed = {}
        for name, value in metrics.items():
            if name in taken or self.is_reserved(name):
                renamed[f"server_{name}"] = value
            else:
                renamed[name] = value
        return renamed


def summarize_evaluation(
    state: SharedState,
    features: Sequence[Feature],
    version: int,
    validations: Mapping[int, ClientMetrics],
    tests: Mapping[int, ClientMetrics],
) -> VersionEvaluated:
    """Pool the evaluations of a global model, and return the event for the caller to record.

    ``validations`` has the metrics of the workers that train, and ``tests`` those of the workers
    that only evaluate, by index.
    """
    names = _MetricNames(has_evaluators=bool(state.spec.workers.evaluators))
    for feature in features:
        validations = feature.screen_evaluations(validations)
        tests = feature.screen_evaluations(tests)

    is_own_script = state.spec.task.script is not None and not state.spec.workers.sites
    has_same_rows = is_own_script and state.same_rows.observe(validations.values())
    distinct = dict(sorted(validations.items())[:1]) if has_same_rows else validations

    # 1. Pool the validations and the tests separately, each in the order of the workers' indexes,
    #    so that the result is reproducible. `combine` averages the workers' values and adds up
    #    their statistics; `pool` then turns each statistic into a value. A metric whose
    #    classes differ between workers gets none, since their values measure different things.
    mismatched_validations = find_mismatched(validations.values())
    mismatched_tests = find_mismatched(tests.values())
    validation = combine(distinct[index] for index in sorted(distinct))
    test = combine(tests[index] for index in sorted(tests))
    pooled_validation = validation.without(mismatched_validations).pool()
    pooled_test = test.without(mismatched_tests).pool()
    server_metrics = names.rename_server_metrics(
        state.server_metrics, taken={*pooled_validation.values, *validation.failed}
    )

    # 2. Find out how far each value can be trusted: its confidence interval, the number of samples
    #    behind it if it covers only some of them, and whether it has noise.
    intervals = names.merge(
        validation.find_intervals(pooled_validation.values, noisy=state.has_noisy_metrics),
        test.find_intervals(pooled_test.values),
    )
    metric_samples = names.merge(
        find_partial(distinct.values(), pooled_validation.values, pooled_validation.pooled),
        find_partial(tests.values(), pooled_test.values, pooled_test.pooled),
    )
    mismatched = names.merge_names(mismatched_validations, mismatched_tests)
    noisy = []
    if state.has_noisy_metrics:
        noisy = names.merge_names(pooled_validation.values, test=())

    # 3. Mark the metrics that reveal one site. A masked sum always has several organizations.
    unmasked = {} if state.traits.sums_metrics else validations
    single_site = names.merge_names(
        find_single_site_metrics(state.spec, unmasked),
        find_single_site_metrics(state.spec, tests),
    )

    # 4. Say whose data is behind each value, since only values from the same workers are compared.
    indexes = format_indexes([*validations, *tests])
    holders = names.merge(
        _find_holders(validations, pooled_validation), _find_holders(tests, pooled_test)
    )
    metric_indexes = {name: held for name, held in holders.items() if held != indexes}

    # 5. Tell a model that fails everywhere from a fault in the data of some workers.
    everywhere = _find_common_failures(state, [*validations.values(), *tests.values()])
    failed_everywhere = names.merge_names(
        everywhere if validations else (), everywhere if tests else ()
    )

    # Fields without content are None, which leaves them out of the event log.
    event = VersionEvaluated(
        version=version,
        samples=validation.samples,
        workers=len(validations),
        same_rows=has_same_rows or None,
        indexes=indexes or None,
        metric_indexes=metric_indexes or None,
        final=state.stage is Stage.EVALUATING or None,
        clients=validation.clients or None,
        test_samples=test.samples or None,
        metrics=names.merge(pooled_validation.values, pooled_test.values) | server_metrics,
        intervals=intervals or None,
        server=list(server_metrics) or None,
        metric_samples=metric_samples or None,
        single_site=single_site or None,
        failed=names.merge_names(validation.failed, test.failed) or None,
        failed_everywhere=failed_everywhere or None,
        mismatched=mismatched or None,
        noisy=noisy or None,
        pooled=names.merge_names(pooled_validation.pooled, pooled_test.pooled) or None,
        details=names.merge(pooled_validation.details, pooled_test.details) or None,
        resolution=names.merge(pooled_validation.resolution, pooled_test.resolution) or None,
        classes=names.merge(pooled_validation.classes, pooled_test.classes) or None,
        inexact=names.merge_names(pooled_validation.inexact, pooled_test.inexact) or None,
    )
    # Remember the evaluation in the state, and let the features add to the event.
    return note_evaluation(state, features, event)


def _find_common_failures(state: SharedState, evaluations: Sequence[ClientMetrics]) -> list[str]:
    """Return the metrics that are known to have failed at every client."""
    # Masks hide the values of workers that are too few for a sum.
    able = [worker for worker in state.members.live() if OrderKind.EVALUATE in worker.kinds]
    if len(evaluations) < len(able):
        return []
    # A process that simulates several clients reports a failure if any of them has one.
    if not evaluations or any(evaluation.clients > 1 for evaluation in evaluations):
        return []
    return sorted(set.intersection(*(set(evaluation.failed) for evaluation in evaluations)))


def _find_holders(
    evaluations: Mapping[int, ClientMetrics], pooled: PooledMetrics
) -> dict[str, str]:
    """Return the indexes of the workers behind each pooled value, as text."""
    holders: dict[str, list[int]] = {name: [] for name in pooled.values}
    for index, evaluation in evaluations.items():
        for name, indexes in holders.items():
            # A worker's statistic counts even if it has no value by itself.
            reported = evaluation.statistics if name in pooled.pooled else evaluation.metrics
            if name in (reported or ()):
                indexes.append(index)
    return {name: format_indexes(indexes) for name, indexes in holders.items()}


def note_evaluation(
    state: SharedState, features: Iterable[Feature], event: VersionEvaluated
) -> VersionEvaluated:
    """Pass an evaluation through the features, store it as the latest, and return its event."""
    for feature in features:
        event = feature.on_evaluated(event)
    state.metrics = dict(event.metrics)
    state.metrics_version = event.version
    state.evaluation = event
    return event
