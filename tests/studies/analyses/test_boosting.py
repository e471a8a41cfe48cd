"""Boosted trees equal XGBoost's on the pooled rows, however the job runs."""

import json
from copy import deepcopy
from dataclasses import replace
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
import polars as pl
import pytest
import xgboost

from fedcore.protocol.auth.keys import public_text
from fedcore.spec.loading import load_job
from fedcore.strategy import StrategyError, run_in_process
from fedcore.tasks import Context, DatasetRules, DeclinedError, InvalidParameterError
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore_studies.analyses.base.result import AnalysisResult
from fedcore_studies.analyses.boosting import bins, to_xgboost, trees
from fedcore_studies.analyses.boosting import rows as boosted_rows
from fedcore_studies.analyses.boosting import split_candidates as splits
from fedcore_studies.analyses.boosting.analysis import Boosting
from fedcore_studies.analyses.boosting.task import BoostingTask
from fedcore_studies.analyses.holdout import refusing_unfit_data
from fedcore_studies.disclosure_level import job_disclosure
from support import pooled_trees
from tests.examples.conftest import TEMPLATES
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, site_key

OBJECTIVES = ["regression", "binary", "multiclass"]


class Site(BoostingTask):
    """A task that can take its table from memory. It declares empty columns absent."""

    def __init__(self, context, table=None):
        analysis = Boosting(context.parameters)
        with TemporaryDirectory() as folder, refusing_unfit_data():
            if table is not None:
                file = Path(folder, "table.parquet")
                table.write_parquet(file)
                mapping = {column.name: {"absent": not column.count()} for column in table}
                file.with_name("table.mapping.yaml").write_text(json.dumps(mapping))
                context = replace(context, data_dir=file, parameters={})
            super().__init__(analysis, analysis.options, context)


def codebook(derived=None, include=(), **categories):
    """Return a codebook as a parameter. It has x and y, which are numbers by default."""
    variables = {
        name: {"categories": list(map(str, values))}
        for name, values in ({"x": [], "y": []} | categories).items()
    }
    return json.dumps({"variables": variables, "derived": derived or {}, "include": include})


def grow(sites, given, trees=3, rounds=1000, **parameters):
    parameters = {"trees": str(trees), **parameters}
    return run_in_process(
        Boosting.strategy, sites, rounds=rounds, parameters=parameters, task_parameters=given
    )


def sites_of(table, folder, given, kind=Site):
    pooled_trees.write_sites(table, folder)
    return [kind(Context(index, 3, 0, given, folder)) for index in range(3)]


def small(tables, trees=3, **changes):
    given = {"target": "y", "codebook": codebook()} | changes
    return grow(
        [Site(Context(0, 1, 0, given), pl.DataFrame(table)) for table in tables],
        given,
        trees,
        learningRate="1",
    )


def load(run):
    return xgboost.Booster(model_file=bytearray(run.files["model.json"]))


@pytest.mark.long
@pytest.mark.parametrize(
    ("objective", "ours", "theirs"),
    [
        *((objective, {}, {}) for objective in OBJECTIVES),
        (
            "binary",
            {"learningRate": "0.7", "lambda": "4", "gamma": "2", "minChildWeight": "5"},
            {"eta": 0.7, "reg_lambda": 4, "gamma": 2, "min_child_weight": 5},
        ),
    ],
)
def test_predictions_on_binned_data_equal_those_of_xgboost(tmp_path, objective, ours, theirs):
    table, given = (
        pooled_trees.generate(4000, objective, bins=30),
        pooled_trees.task_parameters(objective, 4),
    )
    run = grow(sites_of(table[:2000], tmp_path, given), given, 6, **ours)
    expected = pooled_trees.predict(
        pooled_trees.train_pooled(table[:2000], objective, 6, 4, **theirs), table
    )
    np.testing.assert_allclose(
        pooled_trees.predict(run.files["model.json"], table), expected, atol=1e-5
    )


@pytest.mark.long
def test_raw_data_gives_the_auc_of_xgboost_and_a_model_that_does_not_depend_on_who_has_which_row(
    tmp_path,
):
    table, given = (
        pooled_trees.generate(15_000, "binary"),
        pooled_trees.task_parameters("binary", 4),
    )
    training, test = table[:5000], table[5000:]
    model = grow(sites_of(training, tmp_path, given), given, 10).files["model.json"]
    pooled = pooled_trees.train_pooled(training, "binary", 10, 4)
    assert pooled_trees.score(model, test, "binary") == pytest.approx(
        pooled_trees.score(pooled, test, "binary"), abs=0.005
    )
    assert (
        grow(sites_of(training.assign(site=np.arange(5000) % 3), tmp_path, given), given, 10).files[
            "model.json"
        ]
        == model
    )


@pytest.mark.long
@pytest.mark.parametrize("objective", OBJECTIVES)
def test_validation_metrics_are_those_of_the_exported_model(tmp_path, objective):
    table, given = (
        pooled_trees.generate(2000, objective),
        pooled_trees.task_parameters(objective, 3),
    )
    run = grow(sites_of(table[:1000], tmp_path, given), given)
    table[1000:].to_csv(tmp_path / "site-3.csv", index=False)
    evaluated = Site(Context(3, 3, 0, given, tmp_path)).evaluate(run.weights)
    predicted, truth = (
        pooled_trees.predict(run.files["model.json"], table[1000:]),
        table["y"][1000:].to_numpy(),
    )
    predicted = np.column_stack([1 - predicted, predicted]) if objective == "binary" else predicted
    losses = (
        (predicted - truth) ** 2
        if objective == "regression"
        else -np.log(predicted[np.arange(1000), truth])
    )
    assert (evaluated.samples, evaluated.metrics["loss"]) == (
        1000,
        pytest.approx(losses.mean(), rel=1e-5),
    )
    expected = pooled_trees.score(run.files["model.json"], table[1000:], objective)
    assert evaluated.metrics["r2" if objective == "regression" else "roc_auc"] == pytest.approx(
        expected, abs=1e-3
    )
    assert to_xgboost(run.weights).encode() == run.files["model.json"]


@pytest.mark.long
def test_a_site_applies_each_tree_once_and_rebuilds_its_margins_after_a_restart(
    tmp_path, monkeypatch
):
    class Restarting(Site):
        def histograms(self, weights, work):
            return Site(Context(0, 3, 0, given, tmp_path)).histograms(weights, work)

    table, given = (
        pooled_trees.generate(600, "multiclass"),
        pooled_trees.task_parameters("multiclass", 2),
    )
    sites, calls = sites_of(table, tmp_path, given), []
    monkeypatch.setattr(
        boosted_rows, "descend", lambda *args: calls.append(1) or trees.descend(*args)
    )
    model = grow(sites, given, 5).files
    assert len(calls) == 3 * (5 * 2 + 4)
    assert (
        grow([Restarting(Context(0, 3, 0, given, tmp_path)), *sites[1:]], given, 5).files == model
    )
    grow(sites, given, 2, learningRate="0.1")  # another model, which does not continue the first
    assert grow(sites, given, 5).files == model


def random_job(seed):
    """Return tables with ties, missing values and categories, and the parameters of a job."""
    random, objective = np.random.default_rng(seed), OBJECTIVES[seed % 3]
    tables = []
    for size in random.integers(20, 300, random.integers(1, 4)):
        x = {
            "x": random.normal(size=size),
            "b": random.integers(0, 5, size),
            "c": random.integers(0, 12, size),
            "d": np.arange(size) % 3,
        }
        y = x["x"] + x["b"] * (x["c"] % 3) + x["d"] + random.normal(size=size)
        y = {"regression": y, "binary": y > 2, "multiclass": np.digitize(y, [1, 3])}[objective]
        tables.append(
            pl.DataFrame(
                {
                    name: np.where(random.random(size) < 0.1, np.nan, values)
                    for name, values in (x | {"y": y}).items()
                }
            )
        )
    categories = {"b": [], "c": [], "d": [], "y": range([0, 2, 3][seed % 3])}
    for name in random.choice(["", "cd", "bcd"]):
        categories[name] = range({"b": 5, "c": 12, "d": 3}[name])
    given = {"target": "y", "features": "c, x, d, b", "codebook": codebook(**categories)}
    return tables, given | {
        "maxDepth": str(random.integers(1, 6)),
        "maxBins": random.choice(["12", "300"]).item(),
    }


@pytest.mark.long
@pytest.mark.parametrize("seed", range(9))
def test_neither_the_compiled_loops_nor_what_a_site_remembers_change_the_model(seed, monkeypatch):
    class Forgetful(Site):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.arguments = arguments

        def histograms(self, weights, work):
            return Site(*self.arguments).histograms(weights, work)

    tables, given = random_job(seed)
    model = grow([Site(Context(0, 1, 0, given), table) for table in tables], given).files
    for module in boosted_rows, splits, trees:
        monkeypatch.setattr(module, "kernels", None)
    assert (
        grow([Forgetful(Context(0, 1, 0, given), table) for table in tables], given).files == model
    )


def test_a_request_gets_the_same_answer_after_any_other():
    class Recording(Site):
        def histograms(self, weights, work):
            answer = super().histograms(weights, work)
            exchanges.append(
                (deepcopy(weights), replace(work, extra=deepcopy(work.extra)), answer["histograms"])
            )
            return answer

    exchanges, (tables, given) = [], random_job(2)
    site = Recording(Context(0, 1, 0, given | {"maxDepth": "3"}), tables[0])
    for penalty in "1", "50":
        grow([site], given | {"maxDepth": "3"}, 2, **{"lambda": penalty})
    for position in np.random.default_rng(0).integers(len(exchanges), size=60):
        weights, work, answer = exchanges[position]
        np.testing.assert_array_equal(Site.histograms(site, weights, work)["histograms"], answer)


def test_xgboost_refuses_raw_categories_which_it_could_confuse_and_names_the_classes():
    names = ["zoo", "b", "a b", "x" * 120, "B"]
    tables = [
        {"x": part * 40, "y": ["yes" if name in {"zoo", "B"} else "no" for name in part] * 40}
        for part in (names[:2], names[1:])
    ]
    run = small(tables, codebook=codebook(x=names, y=["no", "yes"]))
    model = load(run)
    rows = pd.DataFrame({"x": pd.Categorical(names[:3], names[:3])})
    with pytest.raises(ValueError, match="x_code"):
        model.predict(xgboost.DMatrix(rows, enable_categorical=True))
    assert json.loads(model.attr("classes")) == ["no", "yes"]


def test_xgboost_predicts_from_the_positions_of_categories():
    model = load(
        small(
            [{"x": ["Zürich", "Genève", "Zug"] * 200, "y": [1, 2, 3] * 200}],
            codebook=codebook(x=["Genève", "Zug", "Zürich"]),
        )
    )
    assert json.loads(model.attr("categories")) == {"x": ["Genève", "Zug", "Zürich"]}
    np.testing.assert_allclose(
        model.inplace_predict(np.array([[0], [1], [2]])), [2, 3, 1], rtol=1e-4
    )


@pytest.mark.parametrize("scale", [1e-12, 1.0, 1e15])
def test_a_target_may_have_any_scale_and_a_value_may_matter_only_by_being_missing(scale):
    run = small(
        [
            {
                "x": [1.0, 2.0, None, np.nan] * 200,
                "y": [scale, scale, 3 * scale, 3 * scale] * 199 + [None] * 4,
            }
        ]
    )
    predicted = load(run).predict(xgboost.DMatrix(pd.DataFrame({"x": [1, 1e9, np.nan]})))
    np.testing.assert_allclose(predicted, np.array([1, 1, 3]) * scale, rtol=1e-5)


@pytest.mark.parametrize(
    ("offset", "step", "warns"),
    [(1e9, 1, True), (1e3, 1, False), (0.1, 0, False), (10**9, 1, True)],
)
def test_a_target_whose_differences_are_lost_in_float32_causes_a_warning(offset, step, warns):
    table = pl.DataFrame(
        {"x": range(10), "y": [offset + step * number for number in range(9)] + [None]}
    )
    assert ("at 1 of 1 site, float32 is too coarse" in small([table], 1).message) == warns


@pytest.mark.parametrize(
    "table", [{"x": [1, 2, 3], "y": [0, 0, 0]}, {"x": [None, None], "y": [-2.0, 2.0]}]
)
def test_without_anything_to_learn_the_model_predicts_the_mean(table):
    assert load(small([table])).predict(xgboost.DMatrix(pd.DataFrame({"x": [1.0]}))) == 0


def edges_of(values, max_bins):
    values, grid = np.float32(values), bins.new_grid()
    for step in range(len(bins.STEPS)):
        grid = bins.refine(grid, bins.count_parts(values, grid["open"], step), step, max_bins)
        assert len(grid["open"]) <= 2 * max_bins
    return bins.choose_edges(grid, max_bins)


def test_few_values_get_a_bin_each():
    values = np.float32(
        [-3e38, -1, -0.0, 0, 1e-45, 1, np.nextafter(np.float32(1), 2), 2001, 2002, np.nan]
    )
    assert edges_of(values, 8).tolist() == np.unique(values[:-1])[1:].tolist()


@pytest.mark.parametrize("shape", [lambda x: x, lambda x: np.exp(8 * x), lambda x: 1.7e9 + 1e6 * x])
@pytest.mark.parametrize("zeros", [0, 200_000])
def test_bins_are_about_equally_full_at_any_scale_and_in_a_sparse_column(shape, zeros):
    values = np.float32(shape(np.random.default_rng(0).standard_normal(6400)))
    counts = np.bincount(np.searchsorted(edges_of([*values, *[0] * zeros], 64), values, "right"))
    assert len(counts) >= 62
    assert counts.max() <= 160


@pytest.mark.parametrize(
    ("tables", "changes", "error", "text"),
    [
        ([{"z": [1], "y": [1]}], {}, TaskSetupError, "no column x"),
        ([{"x": ["a"], "y": [1]}], {}, TaskSetupError, "x: it must be a number"),
        ([{"x": [1e39], "y": [1]}], {}, TaskSetupError, "x is too large for float32"),
        ([{"x": [1], "y": [2]}], {"objective": "binary"}, TaskSetupError, "y must be 0 or 1"),
        ([{"x": [1], "y": [1]}], {"objective": "binary"}, StrategyError, '"0" in no training row'),
        ([{}], {"codebook": codebook(x="abc"), "maxBins": "2"}, InvalidParameterError, "from 3"),
        (
            [{}],
            {"codebook": codebook(y="abc"), "objective": "binary"},
            InvalidParameterError,
            "multiclass",
        ),
        ([{}], {"codebook": codebook(y="a")}, InvalidParameterError, "a classifier needs two"),
        ([{}], {"features": "z"}, InvalidParameterError, 'no number or categorical variable "z"'),
        ([{"x": [1], "y": [1]}] * 3, {}, StrategyError, "all sites have the same rows"),
        ([{"x": [1], "y": [1]}], {"features": "x, y"}, InvalidParameterError, "without the target"),
        (
            [{"x": [1], "y": [1]}],
            {"trees": 200},
            StrategyError,
            "200 trees of depth 6 may need 1206 rounds; raise spec.rounds",
        ),
        ([{"x": [1], "y": [1]}], {"trees": 0}, StrategyError, "spec.strategy.parameters.trees"),
    ],
)
def test_rejects_invalid_settings_with_their_cause(tables, changes, error, text):
    with pytest.raises(error, match=text):
        small(tables, **changes)


def test_a_site_declines_requests_beyond_its_parameters_whichever_rows_it_has(tmp_path):
    class Recording(Site):
        def histograms(self, weights, work):
            requests.append((weights, work))
            return super().histograms(weights, work)

    requests, table, given = (
        [],
        pooled_trees.generate(600, "binary"),
        pooled_trees.task_parameters("binary", 3),
    )
    site = sites_of(table, tmp_path, given, Recording)[0]
    grow([site], given, 1)
    weights, work = requests[-1]
    for changes in ({"maxDepth": "2"}, {"maxBins": "255"}):
        with pytest.raises(DeclinedError):
            Site(Context(0, 3, 0, given | changes, tmp_path)).histograms(weights, work)
    for name, value in (("left", 1), ("left", 99), ("feature", 99), ("nodes", 99)):
        with pytest.raises(DeclinedError):
            site.histograms(
                weights,
                replace(work, extra=work.extra | {name: np.full_like(work.extra[name], value)}),
            )
    for unit in (0.0, 1e-300, np.nan):  # a refusal would tell how large this site's gradients are
        site.histograms(weights, replace(work, extra=work.extra | {"units": np.full(2, unit)}))


def generated(context):
    return Site(context, generated_table(context.index))


@cache
def generated_table(index):
    table = pooled_trees.generate(600, "binary").query(f"site == {index}")
    return pl.read_csv(table.to_csv(index=False).encode())


def run_boosting(folder, options, faults=None, **parameters):
    strategy = {
        "entrypoint": "fedcore_studies.analyses.boosting.analysis:Boosting.strategy",
        "parameters": {"trees": "3"} | parameters,
    }
    strategy["methods"] = ["summarize", "count_values", "histograms"]
    given = pooled_trees.task_parameters("binary", 2) | {
        "validationFraction": "0.3",
        "maxBins": "16",
    }
    book = json.loads(given.pop("codebook"))
    job = {
        "study.codebook": book,
        "rounds": 100,
        "strategy": strategy,
        "task.entrypoint": f"{__name__}:generated",
        "task.parameters": given,
        "workers.replicas": 3,
    }
    record = run_job(Scenario(0, job | options, faults or Faults()), folder)
    assert record.summary["phase"] == "Succeeded", record.events[-1]
    return record, (folder / "run/results/model.json").read_bytes()


@pytest.mark.long
def test_a_job_has_the_same_bytes_simulated_and_with_secure_aggregation_and_crashes(
    tmp_path_factory,
):
    sites = [
        {"name": f"site-{index}", "indexes": str(index), "publicKey": public_text(site_key(index))}
        for index in range(3)
    ]
    _, simulated = run_boosting(
        tmp_path_factory.mktemp("job"), {"workers.replicas": 2, "simulation.clients": 3}
    )
    faults = Faults(worker_crashes={45, 160}, coordinator_crashes={80, 190})
    record, secure = run_boosting(tmp_path_factory.mktemp("job"), {"workers.sites": sites}, faults)
    assert record.cohorts
    assert sum(event["event"] == "coordinator_resumed" for event in record.events) == 2
    assert secure == simulated


@pytest.mark.long
def test_early_stopping_counts_trees_and_keeps_the_best_model(tmp_path):
    record, model = run_boosting(
        tmp_path,
        {"evaluation.metric": "loss", "evaluation.patience": 2},
        trees="40",
        learningRate="1",
    )
    losses = [event["metrics"]["loss"] for event in record.events if event["event"] == "evaluated"]
    assert len(record.best["ends"]) == 1 + np.argmin(losses) == len(record.model["ends"]) - 2
    assert to_xgboost(record.model).encode() == model


def test_an_early_stop_leaves_at_least_one_tree(tmp_path):
    record, model = run_boosting(
        tmp_path, {"evaluation.metric": "loss", "evaluation.target": 100.0}
    )
    assert len(record.model["ends"]) == 1
    assert to_xgboost(record.model).encode() == model


def test_a_site_is_warned_before_it_approves():
    spec = load_job(TEMPLATES["boosting"] / "job.yaml").spec
    assert (job_disclosure(spec).level, "single record" in job_disclosure(spec).warning) == (
        "detailed",
        True,
    )


def test_a_wrapper_does_not_evade_the_rules_of_the_dataset(tmp_path):
    context, rules = (
        Context(0, 3, 0, pooled_trees.task_parameters("binary", 2)),
        DatasetRules(disclosure="detailed", secret_file=tmp_path / "secrets/data"),
    )
    assert generated(replace(context, dataset=rules)).samples()
    for change, reason in (
        ({"disclosure": "aggregate"}, "only aggregate"),
        ({"person": "y"}, "a person"),
        ({"columns": ("y",)}, "no column ward"),
        ({"min_count": 1000}, "too few people"),
    ):
        with pytest.raises(TaskRefusedError, match=reason):
            generated(replace(context, dataset=replace(rules, **change)))


@pytest.mark.parametrize("classes", ["ab", "abc"])
def test_the_metrics_do_not_depend_on_which_classes_a_site_has(classes):
    given = {"target": "y", "codebook": codebook(y=classes)}
    model = small([{"x": range(len(classes)), "y": list(classes)}], 1, **given).weights
    site = Site(Context(0, 0, 0, given), pl.DataFrame({"x": range(9), "y": ["a"] * 9}))
    expected = {"loss", "accuracy", "roc_auc"}
    if len(classes) == 2:
        expected |= {"brier_score", "calibration", "calibration_slope", "calibration_intercept"}
    evaluated = site.evaluate(model)
    assert (evaluated.samples, set(evaluated.statistics)) == (9, expected)


@pytest.mark.parametrize("column", ["x", "y"])
def test_a_validation_site_names_an_unknown_category_only_in_its_own_log(column, tmp_path):
    given = {"target": "y", "codebook": codebook(x="ab", y="ab")}
    pl.DataFrame({"x": "a", "y": "b"} | {column: "unusual"}).write_csv(tmp_path / "table.csv")
    with pytest.raises(TaskRefusedError, match="unusual") as caught:
        Boosting.task(Context(0, 0, 0, given, tmp_path / "table.csv"))
    assert caught.value.message == f"the values of {column} do not fit the codebook"


def test_the_organizer_learns_that_a_site_lacks_a_feature():
    table = pl.DataFrame({"x": [None, None], "y": [1, 2]})
    assert "at 1 of 2 sites, x has no values" in small([table, {"x": [1], "y": [3]}]).message
    with pytest.raises(TaskRefusedError) as caught:
        Site(Context(0, 0, 0, {"target": "y", "codebook": codebook()}), table)
    assert (
        caught.value.message
        == "the table has no values of x; leave out that variable, or this site"
    )


def test_a_site_declines_a_model_of_other_variables():
    table = pl.DataFrame({"x": [1, 2], "y": [1, 2]})
    derived = {"z": {"value": "2 * x"}}
    given = {"target": "y", "features": "x, z", "codebook": codebook(derived)}
    site = Site(Context(0, 0, 0, given), table)
    amended = given | {"codebook": codebook(derived | {"unused": {"value": "3 * x"}})}
    assert site.evaluate(small([table], 1, **amended).weights).samples == 2
    for change in {"features": "z, x"}, {"codebook": codebook({"z": {"value": "3 * x"}})}:
        with pytest.raises(DeclinedError):
            site.evaluate(small([table], 1, **given | change).weights)


@pytest.mark.parametrize("target", ["y", "double", "high"])
def test_nothing_that_gives_the_target_away_is_a_feature_by_default(target):
    derived = {"double": {"value": "2 * y"}, "high": {"value": "double > 1"}}
    assert Boosting({"target": target, "codebook": codebook(derived)}).columns == ["x", target]


def test_the_result_accounts_for_every_row():
    book = codebook({"high": {"value": "y > 50", "label": "High score"}}, ["x >= 10"], z=[])
    given = {"target": "high", "codebook": book, "validationFraction": "0.3"}
    table = pl.DataFrame({"x": range(100), "y": [*range(95), *[None] * 5], "z": 1})
    site = Site(Context(0, 1, 0, given), table)
    run = grow([site], given)
    result = AnalysisResult.model_validate_json(run.files["result.json"])
    account = result.account
    assert (account.excluded[0].rows, account.incomplete, account.used) == (10, 5, 85)
    assert 0 < account.held_out == 85 - site.samples()
    assert f"85 people at 1 site, with {site.eval_samples()} rows held out" in run.message
    assert result.title == "Gradient boosting of High score with 3 trees"
    gain = load(run).get_score(importance_type="total_gain")["x"]
    assert result.tables["importance"].rows == [["x", pytest.approx(gain)], ["z", 0]]
