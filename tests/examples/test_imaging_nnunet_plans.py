"""The plans of the template nnunet, against nnU-Net's planner on the pooled cases.

The sites are threads of this process, and only their fingerprints exist, so that the images can
have the sizes of real ones.
"""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import torch
from nnunetv2.experiment_planning.experiment_planners.default_experiment_planner import (
    ExperimentPlanner,
)

from fedcore.protocol.sums import MAX_VALUES
from fedcore.tasks import Context
from fedcore.tasks.context import creating_task
from fedcore.tasks.sums import Sums, check_allowance, describe_sum
from tests.examples.conftest import TEMPLATES

pytestmark = [
    pytest.mark.examples,
    pytest.mark.fresh_process,
    pytest.mark.filterwarnings("default"),
]

DATASET = json.loads((TEMPLATES["nnunet"] / "dataset.json").read_text())
FOREGROUND_SIZES = [30, 700, 3000, 21_000]
"""Each divides the last, so that repeating the voxels gives all cases exactly the same weight."""
INTENSITIES = "foreground_intensity_properties_per_channel"


@pytest.fixture
def planning(tmp_path, monkeypatch):
    """The template's module."""
    monkeypatch.syspath_prepend(TEMPLATES["nnunet"])
    monkeypatch.setenv("nnUNet_raw", str(tmp_path / "raw"))
    monkeypatch.setenv("nnUNet_preprocessed", str(tmp_path / "preprocessed"))
    monkeypatch.setenv("nnUNet_n_proc_DA", "1")

    # The planner builds a network for each candidate. Build each once, and without weights.
    estimate = ExperimentPlanner.static_estimate_VRAM_usage
    known = {}

    def estimate_once(*arguments):
        if repr(arguments) not in known:
            with torch.device("meta"):
                known[repr(arguments)] = estimate(*arguments)
        return known[repr(arguments)]

    monkeypatch.setattr(
        ExperimentPlanner, "static_estimate_VRAM_usage", staticmethod(estimate_once)
    )
    return import_module("planning")


def run_at_sites(function, inputs):
    """Return the result of a function at each site, and the number of values in its sums."""
    turn = threading.Lock()  # the sites share nnU-Net's folders
    barrier = threading.Barrier(len(inputs))
    parts = {}
    sizes = {}

    def add_up(name, arrays):
        sizes[name] = describe_sum(name, arrays).size
        check_allowance(sizes.values(), MAX_VALUES)
        parts.setdefault(name, []).append(arrays)
        turn.release()
        try:
            barrier.wait()
        finally:
            turn.acquire()
        return [np.asarray(sum(terms)) for terms in zip(*parts[name], strict=True)]

    def run(index):
        context = Context(index, len(inputs), 0, {}, sums=Sums(add_up))
        try:
            with turn, creating_task(context):
                return function(inputs[index])
        except BaseException:
            barrier.abort()
            raise

    with ThreadPoolExecutor(len(inputs)) as pool:
        results = list(pool.map(run, range(len(inputs))))
    return results, sum(sizes.values())


def draw_site(generator, count, channels, anatomy, *, has_positives):
    """Return the spacing, shape, crop ratio and foreground of each of a site's cases."""
    typical_spacing, extent, crop_ratio = anatomy
    scanner = typical_spacing * generator.uniform(0.7, 1.4, 2)[[0, 1, 1]]
    level = generator.uniform(-200, 300, (channels, 1))
    spread = generator.uniform(10, 120)
    has_fixed_protocol = generator.random() < 0.5
    cases = []
    for _ in range(count):
        spacing = scanner * generator.uniform(0.8, 1.25, 2)[[0, 1, 1]]
        if has_fixed_protocol:
            spacing = scanner.round(1)
        shape = np.ceil(extent * generator.uniform(0.8, 1.2, 3) / spacing).astype(int)
        size = generator.choice(FOREGROUND_SIZES) if has_positives else 0
        voxels = generator.normal(level, 20) + spread * generator.standard_t(5, (channels, size))
        voxels[0] = voxels[0].round()  # CT has whole numbers
        ratio = min(crop_ratio * generator.uniform(0.8, 1.2), 1)
        cases.append((spacing, shape, ratio, voxels.astype(np.float32)))
    return cases


def draw_federation(seed, channels):
    """Return three sites. One has ten times the cases of another, and one has no positives."""
    generator = np.random.default_rng(seed)
    in_plane = generator.uniform(0.6, 1.5)
    spacing = in_plane * np.array([generator.choice([1, 2, 3, 6]), 1, 1])
    extent = generator.uniform(60, 320, 2)[[0, 1, 1]]
    anatomy = spacing, extent, generator.uniform(0.6, 1)
    small = int(generator.integers(5, 10))
    counts = generator.permutation([small, 10 * small, generator.integers(10, 60)])
    return [
        draw_site(generator, count, channels, anatomy, has_positives=index > 0)
        for index, count in enumerate(counts)
    ]


def to_fingerprint(planning, case):
    spacing, shape, ratio, voxels = case
    # The image is one row: the foreground, with a voxel of the background at each end.
    image = np.pad(voxels, [(0, 0), (1, 1)], constant_values=1)[:, None, None]
    labels = np.pad(np.ones(voxels.shape[1], np.int8), 1)[None, None, None]
    fingerprint = planning.take_fingerprint(image, labels, {"spacing": spacing})
    return fingerprint._replace(shape=shape, crop_ratio=ratio)


def plan_pooled(cases, dataset, folder):
    """Return nnU-Net's plans. Its fingerprint has no error from sampling the voxels."""
    spacings, shapes, ratios, foregrounds = zip(*cases, strict=True)
    voxels = np.concatenate(
        [
            np.repeat(foreground, FOREGROUND_SIZES[-1] // foreground.shape[1], axis=1)
            for foreground in foregrounds
            if foreground.size
        ],
        axis=1,
    ).astype(float)
    fingerprint = {
        "spacings": np.array(spacings).tolist(),
        "shapes_after_crop": np.array(shapes).tolist(),
        "median_relative_size_after_cropping": np.median(ratios),
        INTENSITIES: {
            channel: {
                "mean": values.mean(),
                "std": values.std(),
                "median": np.median(values),
                "percentile_00_5": np.percentile(values, 0.5),
                "percentile_99_5": np.percentile(values, 99.5),
            }
            for channel, values in enumerate(voxels)
        },
    }
    name = "Dataset002_Pooled"
    listing = {"numTraining": len(cases), "dataset": {"a": {"images": ["a"], "label": "a"}}}
    for file, content in [
        (Path(folder, "raw", name, "dataset.json"), dataset | listing),
        (Path(folder, "preprocessed", name, "dataset_fingerprint.json"), fingerprint),
    ]:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(content))
    Path(folder, "preprocessed", name, "nnUNetPlans.json").unlink(missing_ok=True)
    return json.loads(json.dumps(ExperimentPlanner(name).plan_experiment()))


def spacing_error(plans, expected):
    """Return the largest relative error of a spacing."""
    return max(
        np.abs(
            np.divide(plans["configurations"][name]["spacing"], configuration["spacing"]) - 1
        ).max()
        for name, configuration in expected["configurations"].items()
        if "spacing" in configuration
    )


def intensity_error(plans, expected):
    """Return the largest error of a statistic, in standard deviations of its channel."""
    return max(
        abs(value - expected[INTENSITIES][channel][name]) / expected[INTENSITIES][channel]["std"]
        for channel, statistics in plans[INTENSITIES].items()
        for name, value in statistics.items()
    )


def describe_networks(plans):
    """Return all that is planned but the spacings, with networks, patches and batch sizes."""
    return plans["transpose_forward"], {
        name: configuration | {"spacing": None}
        for name, configuration in plans["configurations"].items()
    }


def test_the_plans_of_twenty_federations_are_those_of_the_pooled_cases(planning, tmp_path):
    spacing_errors, intensity_errors, networks = [], [], []
    same_networks = 0
    for seed in range(20):
        names = ["CT", "PET"][: 1 + seed % 2]
        dataset = DATASET | {"channel_names": dict(enumerate(names))}
        sites = draw_federation(seed, len(names))
        fingerprints = [[to_fingerprint(planning, case) for case in site] for site in sites]

        (plans, *others), _ = run_at_sites(
            lambda own, dataset=dataset: planning.plan_across_sites(own, dataset), fingerprints
        )
        assert [json.dumps(other) for other in others] == 2 * [json.dumps(plans)]

        expected = plan_pooled([case for site in sites for case in site], dataset, tmp_path)
        spacing_errors.append(spacing_error(plans, expected))
        intensity_errors.append(intensity_error(plans, expected))
        same_networks += describe_networks(plans) == describe_networks(expected)
        networks.append(json.dumps(expected["configurations"]["3d_fullres"]["patch_size"]))
        for entry in ("original_median_spacing_after_transp", "original_median_shape_after_transp"):
            assert plans[entry] == pytest.approx(expected[entry])

    print(
        f"FIGURES: spacing within {max(spacing_errors):.1e}, intensities within "
        f"{max(intensity_errors):.2%} of their deviation, {same_networks} of 20 networks the same, "
        f"{len(set(networks))} different patch sizes"
    )
    assert max(spacing_errors) < 0.01
    assert max(intensity_errors) < 0.01
    assert same_networks >= 18
    assert len(set(networks)) >= 10


@pytest.mark.parametrize("seed", range(10))
def test_percentiles_are_exact_at_any_scale(planning, seed):
    generator = np.random.default_rng(seed)
    scale = 10.0 ** generator.integers(-20, 20)
    sites = [
        (scale * generator.normal(0, 3, size).round(seed % 3)).astype(np.float32)
        for size in generator.permutation([0, 3, 40])
    ]
    percents = [0, 0.5, 10, 50, 99.5, 100]

    def find(values):
        columns = planning.columns_of(values[:, None])
        return planning.find_percentiles("x", x=planning.percentiles_of(columns, percents, 43))

    results, _ = run_at_sites(find, sites)
    expected = np.percentile(np.concatenate(sites).astype(float), percents)
    for result in results:
        np.testing.assert_allclose(result["x"], expected, rtol=1e-12, atol=1e-12 * scale)


@pytest.mark.parametrize(("channels", "values"), [(1, 4100), (8, 9490)])
def test_the_sums_have_the_documented_size_and_no_extremes(planning, channels, values):
    dataset = DATASET | {"channel_names": dict.fromkeys(range(channels), "CT")}
    anatomy = np.ones(3), np.full(3, 30), 1
    cases = draw_site(np.random.default_rng(0), 5, channels, anatomy, has_positives=True)
    fingerprints = [to_fingerprint(planning, case) for case in cases]
    [plans], size = run_at_sites(
        lambda own: planning.plan_across_sites(own, dataset), [fingerprints]
    )
    assert size == values
    assert not {"min", "max"} & plans[INTENSITIES]["0"].keys()


def test_a_site_without_positives_can_plan_alone_as_in_its_trial(planning):
    anatomy = np.ones(3), np.full(3, 30), 1
    cases = draw_site(np.random.default_rng(0), 5, 1, anatomy, has_positives=False)
    plans = planning.plan_across_sites([to_fingerprint(planning, case) for case in cases], DATASET)
    json.dumps(plans, allow_nan=False)
    assert plans[INTENSITIES]["0"]["std"] > 0
