"""Pass histograms through the workers' and the coordinator's secure aggregation, in one process."""

from __future__ import annotations

import hashlib
import tempfile
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore.client.lifecycle import Contribution
from fedcore.client.options import WorkerOptions
from fedcore.engine.welcome import make_welcome
from fedcore.privacy.secure_aggregation.client import SecureAggregationClient
from fedcore.privacy.secure_aggregation.secure_sum import SecureSum
from fedcore.protocol.cohort import SumContext
from fedcore.protocol.messages import Base, Order, OrderKind, SumAnswer, UpdateReport
from fedcore.spec import Spec

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.metrics import Statistic
    from fedcore.tasks import DatasetRules

_BASE = Base(id="", version=0, href="", bytes=0)
_SECURE = {
    "rounds": 1,
    "task": {"entrypoint": "task:Task"},
    "security": {"secureAggregation": {"mode": "required"}},
}


def sum_at_sites(
    sites: Sequence[tuple[int, Statistic]],
    rules: DatasetRules,
    lie: Callable[[int], dict[str, Any]] = lambda _: {},
) -> Statistic | None:
    """Return what the coordinator unmasks from each site's (samples, statistic).

    ``lie`` returns changes to the order for an index.
    """
    spec = Spec.model_validate(_SECURE | {"workers": {"replicas": len(sites)}})
    welcome, order = make_welcome(spec, "run"), Order(kind=OrderKind.EVALUATE, base=_BASE)
    options = WorkerOptions.model_validate(
        {"coordinator": "http://127.0.0.1:1", "entrypoint": "task:Task"}
    ).with_dataset(rules)
    clients, offers = [], {}
    with tempfile.TemporaryDirectory() as folder:
        for index, (samples, statistic) in enumerate(sites):
            (state_dir := Path(folder, str(index))).mkdir()
            clients.append(
                client := SecureAggregationClient(
                    options, welcome.model_copy(update={"index": index}), state_dir
                )
            )
            client.begin(order, memoryview(b""))
            report = UpdateReport(
                base="", eval_samples=samples, statistics={"score": statistic.to_text()}
            )
            offers[index] = (
                client.take_metrics(client.seal(order, Contribution(report)).report).sum
                or SumAnswer()
            )
        context = SumContext(
            run="run", round=1, base=hashlib.sha256().hexdigest(), terms=welcome.signed_terms
        )
        masked = SecureSum.begin(spec.groups(1), context, offers, 1)
        if any(offer.coarse for offer in offers.values()):
            masked.use_coarse_bins(offers)
        for index, client in enumerate(clients):
            step = masked.order(index)
            assert step is not None
            answer = client.answer(
                Order(kind=OrderKind.SUM, base=_BASE, sum=step.model_copy(update=lie(index)))
            )
            masked.take(index, answer.report.sum or SumAnswer())
    return next((statistic for _, _, statistic in masked.unmask_statistics()), None)


def count_alone(histogram: Statistic) -> int:
    """Return how many records are alone in a bin of an AUC's histogram."""
    sizes = Counter(index // 2 for index in Counter(histogram.entries).elements())
    return [*sizes.values()].count(1)
