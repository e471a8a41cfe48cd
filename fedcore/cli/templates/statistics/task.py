"""Statistics without a model: counts, mean, spread, median and a survival curve, equal to those of
the pooled data.

Each worker sends sums, and the strategy computes the rest from their totals. Store measurements as
integers, such as years or tenths of a unit.

The totals are exact, so a count of 1 in them is one patient. Use wider bins for real data, or the
built-in job in docs/guides/statistics.md, which suppresses small counts.
"""

import numpy as np

from fedcore.strategy import Done, Request, Strategy
from fedcore.tasks import client_method

AGES, MONTHS = 120, 60  # maximum values, which must be the same at all sites


def patients(context):
    """Return age, months of follow-up, and whether the patient died. Load your own table here."""
    random = np.random.default_rng([context.seed, context.index])
    count = 200 + 100 * context.index
    age = random.normal(55 + 5 * context.index, 12, count).round().clip(0, AGES).astype(int)
    death = random.exponential(3000 / age)
    end_of_study = random.uniform(0, MONTHS, count)
    return age, np.minimum(death, end_of_study).astype(int), death <= end_of_study


class Site:
    def __init__(self, context):
        self.age, self.months, self.died = patients(context)

    def samples(self):
        return len(self.age)

    @client_method
    def counts(self, weights, work):
        return {
            "ages": np.bincount(self.age, minlength=AGES + 1),
            "deaths": np.bincount(self.months[self.died], minlength=MONTHS + 1),
            "observed": np.bincount(self.months, minlength=MONTHS + 1),
        }


class Statistics(Strategy):
    def request(self, state, round):
        reply = {
            "ages": np.zeros(AGES + 1, int),
            "deaths": np.zeros(MONTHS + 1, int),
            "observed": np.zeros(MONTHS + 1, int),
        }
        return Request("counts", reply=reply, reduce="sum")

    def update(self, state, totals):
        values = np.arange(AGES + 1)
        counts = totals["ages"]
        mean = np.average(values, weights=counts)
        # The ages of the two patients in the middle, who are the same one if their number is odd.
        middle = np.searchsorted(counts.cumsum(), [(counts.sum() + 1) // 2, counts.sum() // 2 + 1])
        # A patient is at risk in every month up to the last one of their follow-up.
        at_risk = totals["observed"][::-1].cumsum()[::-1]
        # Kaplan-Meier estimator.
        survival = np.cumprod(1 - totals["deaths"] / np.maximum(at_risk, 1))
        self.context.metrics.update(
            patients=counts.sum(),
            mean_age=mean,
            sd_age=np.sqrt(counts @ (values - mean) ** 2 / (counts.sum() - 1)),
            median_age=middle.mean(),
            **{f"survival_{month}_months": survival[month] for month in range(12, MONTHS + 1, 12)},
        )
        self.context.files["survival.csv"] = "month,survival\n" + "".join(
            f"{month},{share}\n" for month, share in enumerate(survival)
        )
        return Done(dict(totals), evaluate=False)


def task(context):
    return Site(context)
