"""In random studies, every count equals that of plain pandas, or is marked as withheld."""

from itertools import combinations

import numpy as np
import pandas as pd
import pytest

from fedcore_studies.analyses.curves import SurvivalCurves
from fedcore_studies.analyses.errors import DataRule, DataRuleError
from fedcore_studies.analyses.regression.analysis import Regression
from fedcore_studies.analyses.statistics.analysis import TableOne
from support.markers import long_except
from support.random_studies import VARIABLES, RandomStudy

SEEDS = long_except(range(300), range(2))
OUTCOMES = {
    "linear": ("days", ["days"]),
    "poisson": ("days", ["days"]),
    "logistic": ("died", ["died"]),
    "cox": ("Surv(days, died)", ["days", "died"]),
}


@pytest.mark.integration
@pytest.mark.parametrize("seed", SEEDS)
def test_every_count_equals_that_of_pandas(seed, tmp_path):
    study = RandomStudy(seed, tmp_path)
    check_table_one(study)
    check_regression(study)
    check_curves(study)


def people(rows):
    return rows["id"].nunique()


class Reference:
    """What becomes of the clean rows in an analysis that needs these columns."""

    def __init__(self, study, columns, subset=""):
        self.study = study
        drawn = pd.concat(table.assign(site=site) for site, table in enumerate(study.tables))
        rows = drawn.reset_index().dropna(subset=list(VARIABLES), how="all")
        self.read = len(drawn) - study.empty_last_rows
        self.blank = self.read - len(rows)
        self.excluded = []
        for rule in study.include:
            kept = rows.dropna(subset=rule.split()[0]).query(rule)
            self.excluded.append(rows.drop(kept.index))
            rows = kept
        self.eligible = rows
        self.complete = rows.dropna(subset=columns)
        self.used = self.complete.query(subset) if subset else self.complete
        self.outside = self.complete.drop(self.used.index)
        self.pooled_threshold = 1
        if study.thresholds == "pooled":
            self.pooled_threshold = max(rules.min_cell_count for rules in study.rules)

    def by_site(self, rows):
        return [(rows[rows.site == site], rules) for site, rules in enumerate(self.study.rules)]

    def list_broken_rules(self, group=None, model=None):
        """Return the rules on which a site has to decline. A formula has a ``group``."""
        broken = set()
        # A site without a complete row declines even where it applies no thresholds. One that
        # merely has none in the subset adds zeros.
        if any(rows.empty for rows, _ in self.by_site(self.complete)):
            broken.add(DataRule.PEOPLE)
        for rows, rules in self.by_site(self.used):
            if self.study.thresholds == "site":
                broken |= find_small(rows, rules, group, model)
        for rows, rules in self.by_site(self.outside):
            is_checked = self.study.thresholds == "site" and len(rows)
            if is_checked and find_small(rows, rules, group, model):
                broken.add(DataRule.LEFT_OUT)
        if self.study.thresholds == "site" and len(self.outside):
            sides = self.by_site(self.used) + self.by_site(self.outside)
            if any(people(rows) == 1 for rows, _ in sides):
                broken.add(DataRule.SUBSET)  # the subset singles out a person
        return broken

    def analyze(self, analysis, broken_rules, **parameters):
        """Return a result whose account is right, or None after a refusal that is right."""
        if broken_rules:
            with pytest.raises(DataRuleError) as refusal:
                self.study.analyze(analysis, **parameters)
            assert refusal.value.rule in broken_rules
            return None
        result = self.study.analyze(analysis, **parameters)
        self._check_account(result.account)
        return result

    def _count_released(self, rows):
        if self.study.thresholds == "pooled":
            return len(rows) if people(rows) >= self.pooled_threshold else 0
        sites = self.by_site(rows)
        return sum(len(part) for part, rules in sites if people(part) >= rules.min_cell_count)

    def _check_account(self, account):
        steps = [("Blank", str(self.blank))]
        withheld = 0
        for rule, rows in zip(self.study.include, self.excluded, strict=True):
            released = self._count_released(rows)
            withheld += len(rows) - released
            steps.append((f"Not {rule}", show_step(released, len(rows))))
        assert account.flow() == [
            ("Read", show_step(self.read - withheld, self.read)),
            *steps,
            ("Eligible", str(len(self.eligible))),
            ("Missing values", str(len(self.eligible) - len(self.complete))),
            ("Outside the subset", str(len(self.outside))),
            ("Analyzed", str(len(self.used))),
        ]
        assert account.people == people(self.used)
        assert account.sites == self.used.site.nunique()


def show_step(released, rows):
    if released == rows:
        return str(rows)
    return f"more than {released}" if released else "withheld (a few)"


def find_small(rows, rules, group, model):
    if people(rows) < rules.min_count:
        return {DataRule.PEOPLE}
    events = rows[rows.died == 1]
    if model == "cox" and len(events):
        if people(events) < rules.min_category_count:
            return {DataRule.OUTCOME}
        if people(rows[rows.days >= events.days.min()]) < rules.min_count:
            return {DataRule.PEOPLE}
    if group and rows.groupby(group)["id"].nunique().min() < rules.min_category_count:
        return {DataRule.CATEGORY}
    if model:
        # Age takes the place of the reference category, and a Cox model has no intercept.
        parameters = rows[group].nunique() + (model != "cox")
        if parameters > rules.max_parameter_ratio * people(rows):
            return {DataRule.PARAMETERS}
    if model == "logistic" and 0 < people(events) < rules.min_category_count:
        return {DataRule.OUTCOME}
    if model == "logistic" and 0 < people(rows[rows.died == 0]) < rules.min_category_count:
        return {DataRule.OUTCOME}
    return set()


# -- Table 1 ---------------------------------------------------------------------------------------


def check_table_one(study):
    by = study.choose("", "sex", "stage")
    reference = Reference(study, [by] if by else [])
    by_site = study.choose("false", "true")
    result = reference.analyze(TableOne, reference.list_broken_rules(), by=by, bySite=by_site)
    if result is None:
        return
    rows = reference.used
    columns = {f"site-{site}": part for site, (part, _) in enumerate(reference.by_site(rows))}
    columns["Overall"] = rows
    if by:
        columns |= {group: rows[rows[by] == group] for group in VARIABLES[by]["categories"]}

    cells = {}
    for name, category, column, statistic, value, status in result.tables["statistics"].rows:
        if statistic not in {"people", "rows", "missing", "count", "base", "mean", "sd"}:
            continue
        cells[name, category, column, statistic] = (value, status)
        if status == "withheld":
            assert value is None
            assert study.thresholds != "none"
            # Withholding everything must not pass.
            assert (name, column) != ("age", "Overall")
            continue
        sources = [columns[column]]
        if status == "incomplete":
            assert study.thresholds == "site"
            sources = leave_out_sites(columns[column], len(study.tables))
        actual = pytest.approx(np.nan if value is None else value, 1e-9, 1e-7, nan_ok=True)
        expected = (describe(source, name, category, statistic) for source in sources)
        assert actual in expected, (name, category, column, statistic, status)

    assert {name for name, *_ in cells} >= VARIABLES.keys() - {by}
    check_printed(result.tables["table_1"], cells, by)
    if by_site == "true":
        check_printed(result.tables["by_site"], cells, "")


def leave_out_sites(rows, sites):
    for size in range(sites - 1, 0, -1):
        for kept in combinations(range(sites), size):
            yield rows[rows.site.isin(kept)]


def describe(rows, name, category, statistic):
    match statistic:
        case "people":
            return people(rows)
        case "rows":
            return len(rows)
        case "missing":
            return rows[name].isna().sum()
        case "mean":
            return rows[name].mean()
        case "sd":
            return rows[name].std()
        case "count" if category:
            return (rows[name] == category).sum()
    return rows[name].count()


def check_printed(table, cells, by):
    """Compare each printed count with the long table, which pandas has confirmed."""
    name = ""
    for label, *texts in table.rows:
        subject, _, kind = label.strip().partition(", ")
        if subject in VARIABLES:
            name = subject
        if kind == "n (%)" or "median" in subject:
            continue
        category = "" if kind else subject
        statistic = subject.lower() if kind == "n" else "count"
        for heading, text in zip(table.head[1:], texts, strict=True):
            if heading == "SMD" or (by and name == by and heading != "Overall"):
                continue
            column = heading.removesuffix("†")
            value, status = cells[name, category, column, statistic]
            assert (text == "withheld") == (status == "withheld")
            if status == "withheld":
                continue
            assert ("*" in text or "†" in heading) == (status == "incomplete")
            if kind == "mean (SD)":
                assert "*" not in text or text.endswith(f"n = {value}*")
            elif category and text != "0":
                base, _ = cells[name, category, column, "base"]
                assert text in {f"{value} of {base}*", f"{value} ({100 * value / base:.1f})"}
            else:
                assert text.removesuffix("*") == str(value)


# -- formulas --------------------------------------------------------------------------------------


def check_regression(study):
    model = study.choose(*OUTCOMES)
    outcome, columns = OUTCOMES[model]
    group = study.choose("sex", "stage") if model == "linear" else "sex"
    subset = study.choose("", "", "age >= 50")
    reference = Reference(study, [*columns, "age", group], subset)
    broken_rules = reference.list_broken_rules(group, model)
    formula = f"{outcome} ~ age + {group}"
    result = reference.analyze(
        Regression, broken_rules, model=model, formula=formula, subset=subset
    )
    if result is None:
        return
    rows = reference.used
    fit = dict(result.tables["fit"].rows)
    assert fit["sites"] == rows.site.nunique()
    assert fit["rows"] == len(rows)
    assert fit["people"] == people(rows)
    incomplete = len(reference.eligible) - len(reference.complete)
    assert fit["rows with missing values, dropped"] == incomplete
    if model != "linear":
        assert fit["events"] == rows[columns[-1]].sum()


def check_curves(study):
    group = study.choose("sex", "stage")
    reference = Reference(study, ["days", "died", group])
    parameters = {"formula": f"Surv(days, died) ~ {group}", "binWidth": 30, "maxTime": 120}
    result = reference.analyze(SurvivalCurves, reference.list_broken_rules(group), **parameters)
    if result is None:
        return

    def show(*selections):
        return [selection.sum() for selection in selections]

    groups = []
    steps = []
    for category, rows in reference.used.groupby(group):
        label = f"{group}: {category}"
        end = np.ceil(rows.days.clip(upper=120) / 30) * 30
        died = (rows.died == 1) & (rows.days <= 120)
        groups.append([label, *show(end >= 0, died)])
        for time in range(0, int(end.max()) + 1, 30):
            leaves = end == time
            counts = show(end >= time, leaves & died, leaves & ~died, rows.days >= time)
            steps.append([label, time, *counts])
    assert [row[:3] for row in result.tables["groups"].rows] == groups
    assert [row[:6] for row in result.tables["survival"].rows] == steps
