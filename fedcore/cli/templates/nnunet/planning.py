"""Make the plans that nnU-Net would make for the cases of all sites, without pooling the cases.

Its planner needs only a few moments and percentiles of a dataset. This file finds them with sums
across sites, and has all the sums of the project. Each site then runs the planner on the result.
"""

import json
import math
from pathlib import Path
from typing import NamedTuple

import numpy as np
from nnunetv2.experiment_planning.experiment_planners.default_experiment_planner import (
    ExperimentPlanner,
)
from nnunetv2.paths import nnUNet_preprocessed, nnUNet_raw
from nnunetv2.preprocessing.cropping.cropping import crop_to_nonzero
from nnunetv2.preprocessing.resampling.default_resampling import compute_new_shape

import fedcore

DATASET_NAME = "Dataset001_Federated"
CASE_WEIGHT = 10**9  # as in nnU-Net, each case's foreground counts the same, whatever its size
MAX_LEVELS = 10_000  # the intensities that are kept of a case; a CT image has fewer
INTENSITY_PERCENTILES = {"percentile_00_5": 0.5, "median": 50, "percentile_99_5": 99.5}
DIGIT_BITS = 4
BINS = 2**DIGIT_BITS
SIGN_BIT = 2**31


class Column(NamedTuple):
    """Values at this site, and how many times each one counts."""

    values: np.ndarray
    weights: np.ndarray


class Fingerprint(NamedTuple):
    """What planning needs to know about one case. It stays at the site."""

    spacing: np.ndarray
    shape: np.ndarray  # after cropping
    crop_ratio: float  # the share of the voxels that cropping keeps
    has_foreground: bool
    intensities: list[Column]  # of the foreground, for each channel
    moments: np.ndarray  # of the foreground: the mean and the mean square of each channel, or 0


def take_fingerprint(image, labels, properties):
    cropped, cropped_labels, _ = crop_to_nonzero(image, labels)
    foreground = cropped[:, cropped_labels[0] > 0].astype(np.float64)
    voxels = foreground.shape[1]
    return Fingerprint(
        spacing=np.array(properties["spacing"], float),
        shape=np.array(cropped.shape[1:]),
        crop_ratio=cropped.size / image.size,
        has_foreground=voxels > 0,
        intensities=[count_levels(channel) for channel in foreground],
        moments=np.array([foreground.sum(1), np.square(foreground).sum(1)]) / max(voxels, 1),
    )


def count_levels(voxels):
    """Return the distinct intensities, with weights that add up to that of a case."""
    levels, counts = np.unique(voxels, return_counts=True)
    if len(levels) > MAX_LEVELS:
        # Take evenly spaced quantiles instead.
        shares = (np.arange(MAX_LEVELS) + 0.5) / MAX_LEVELS
        levels = np.sort(voxels)[(shares * len(voxels)).astype(int)]
        counts = np.ones(MAX_LEVELS, int)
    weight_so_far = counts.cumsum() * CASE_WEIGHT // max(counts.sum(), 1)
    return Column(levels.astype(np.float32), np.diff(weight_so_far, prepend=0))


def columns_of(rows):
    """Return the columns of a table with a row for each case."""
    return [Column(values, np.ones(len(values), int)) for values in np.transpose(rows)]


def join(columns):
    values, weights = zip(*columns, strict=True)
    return Column(np.concatenate(values), np.concatenate(weights))


def plan_across_sites(fingerprints, dataset):
    """Return the plans for all sites' cases, given the fingerprints of this site's."""
    # 1. Count the cases, and add up the moments of those that have a foreground.
    own_positives = sum(case.has_foreground for case in fingerprints)
    own_moments = sum(case.moments for case in fingerprints)
    count, positives, moments = fedcore.sum_across_sites(
        "cases", (len(fingerprints), own_positives, own_moments)
    )

    # 2. Find the percentiles of the geometry, and those of the foreground.
    spacings = columns_of([case.spacing for case in fingerprints])
    shapes = columns_of([case.shape for case in fingerprints])
    crop_ratios = columns_of([[case.crop_ratio] for case in fingerprints])
    by_channel = zip(*[case.intensities for case in fingerprints], strict=True)
    intensities = [join(columns) for columns in by_channel]
    foreground_weight = positives * CASE_WEIGHT
    found = find_percentiles(
        "fingerprint",
        fine_spacing=percentiles_of(spacings, [10], count),
        spacing=percentiles_of(spacings, [50], count),
        shape=percentiles_of(shapes, [50], count),
        crop_ratio=percentiles_of(crop_ratios, [50], count),
        intensities=percentiles_of(intensities, INTENSITY_PERCENTILES.values(), foreground_weight),
    )

    # 3. Let the planner choose the spacing. It looks only at the 10th percentile and the medians,
    #    so show it eleven cases that have the same ones.
    summary = {
        "spacings": 2 * [found["fine_spacing"]] + 9 * [found["spacing"]],
        "shapes_after_crop": 11 * [found["shape"]],
        "median_relative_size_after_cropping": found["crop_ratio"][0],
        "foreground_intensity_properties_per_channel": describe_intensities(
            moments, found["intensities"], positives
        ),
    }
    planner = create_planner(summary, dataset, count)
    target = planner.determine_fullres_target_spacing()

    # 4. Find the median shape at that spacing, which depends on each case's own spacing.
    resampled = [compute_new_shape(case.shape, case.spacing, target) for case in fingerprints]
    median_shape = find_percentiles(
        "resampled", shape=percentiles_of(columns_of(resampled), [50], count)
    )["shape"]

    # 5. Let it plan for two cases with that spacing and that median, which may end in .5.
    planner.overwrite_target_spacing = target
    planner.dataset_fingerprint["spacings"] = [target, target]
    planner.dataset_fingerprint["shapes_after_crop"] = np.array(
        [np.floor(median_shape), np.ceil(median_shape)]
    )
    plans = planner.plan_experiment()

    # 6. Two entries describe the cases before resampling.
    axes = plans["transpose_forward"]
    plans["original_median_spacing_after_transp"] = [found["spacing"][axis] for axis in axes]
    plans["original_median_shape_after_transp"] = [round(found["shape"][axis]) for axis in axes]
    return json.loads(json.dumps(plans))


def describe_intensities(moments, percentiles, positives):
    """Return the statistics of each channel's foreground, without a minimum or a maximum."""
    channels = moments.shape[1]
    if positives == 0:
        # A site without positives must still pass its trial, in which it is alone.
        print("No case has a foreground, so the intensities of CT images are unknown.")
        means, deviations = np.zeros(channels), np.ones(channels)
        percentiles = channels * [-1.0, 0.0, 1.0]
    else:
        means, mean_squares = moments / positives
        deviations = np.sqrt(np.maximum(mean_squares - means**2, 0))

    by_channel = np.reshape(percentiles, (channels, -1)).tolist()
    return {
        str(channel): {
            "mean": float(means[channel]),
            "std": float(deviations[channel]),
            **dict(zip(INTENSITY_PERCENTILES, by_channel[channel], strict=True)),
        }
        for channel in range(channels)
    }


def create_planner(summary, dataset, count):
    """Return nnU-Net's planner, after writing the two files that it reads."""
    raw = Path(nnUNet_raw, DATASET_NAME)
    preprocessed = Path(nnUNet_preprocessed, DATASET_NAME)
    raw.mkdir(parents=True, exist_ok=True)
    preprocessed.mkdir(parents=True, exist_ok=True)
    # It wants a list of cases, but opens none, since the dataset names its reader.
    placeholder = {"unused": {"images": ["unused"], "label": "unused"}}
    description = dataset | {"numTraining": count, "dataset": placeholder}
    (raw / "dataset.json").write_text(json.dumps(description))
    (preprocessed / "dataset_fingerprint.json").write_text(json.dumps(summary))
    (preprocessed / "nnUNetPlans.json").unlink(missing_ok=True)  # it would merge earlier plans
    return ExperimentPlanner(DATASET_NAME)


def percentiles_of(columns, percents, count):
    """Pair each column with the rank of each percentile among ``count`` values, as in NumPy."""
    return [(column, (count - 1) * percent / 100) for column in columns for percent in percents]


def find_percentiles(name, **groups):
    """Return, for each pair of a column and a rank, the value of that rank among all sites'.

    Each keyword has a list of such pairs, and gets a list of results. Ranks start at 0.
    """
    # Find the two values on either side of each rank, all in the same sums.
    wanted = []
    for pairs in groups.values():
        for column, rank in pairs:
            wanted += [(column, math.floor(rank)), (column, math.ceil(rank))]
    selected = iter(select_across_sites(name, wanted))

    # Interpolate between them.
    results = {group: [] for group in groups}
    for group, pairs in groups.items():
        for _, rank in pairs:
            lower, upper = next(selected), next(selected)
            results[group].append(lower + (upper - lower) * (rank % 1))
    return results


def select_across_sites(name, wanted):
    """Return, for each pair of a column and a whole rank, the value of that rank among all sites'.

    This is radix selection. Each stage sums a histogram of the next digit of the values, and goes
    on in the bin that has the rank. So it needs no range, and is exact for float32.
    """
    candidates = [Column(to_sortable(column.values), column.weights) for column, _ in wanted]
    ranks = [rank for _, rank in wanted]
    results = np.zeros(len(wanted), np.uint32)
    for stage, shift in enumerate(range(32 - DIGIT_BITS, -1, -DIGIT_BITS), start=1):
        # Count the candidates by their next digit.
        digits = [(column.values >> shift) % BINS for column in candidates]
        own_counts = np.zeros((len(wanted), BINS), np.int64)
        for row, column in enumerate(candidates):
            own_counts[row] = np.bincount(digits[row], column.weights, minlength=BINS)
        counts = fedcore.sum_across_sites(f"{name} {stage}", own_counts)

        # Keep those in the bin that has the rank, and count the rank from the start of that bin.
        for row, (keys, weights) in enumerate(candidates):
            digit = int(np.argmax(counts[row].cumsum() > ranks[row]))
            is_in_bin = digits[row] == digit
            candidates[row] = Column(keys[is_in_bin], weights[is_in_bin])
            ranks[row] -= counts[row, :digit].sum()
            results[row] += digit << shift
    return from_sortable(results).tolist()


def to_sortable(values):
    """Return the bits of float32 values, changed so that they have the same order as the values."""
    bits = np.array(values, np.float32).view(np.uint32)
    return np.where(bits >= SIGN_BIT, ~bits, bits | SIGN_BIT)


def from_sortable(keys):
    return np.where(keys >= SIGN_BIT, keys ^ SIGN_BIT, ~keys).view(np.float32)
