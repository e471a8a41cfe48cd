"""A site's cases: those in a raw dataset of nnU-Net, or made-up ones.

A case is a function that returns its image of shape (channels, z, y, x), its label map of shape
(1, z, y, x), and its properties, which include the spacing.
"""

import json
import re
from functools import partial

import numpy as np
from nnunetv2.imageio.reader_writer_registry import recursive_find_reader_writer_by_name
from nnunetv2.utilities.label_handling.label_handling import LabelManager


def find_reader(dataset):
    """Return the class that reads images. Left to itself, nnU-Net may choose another at a site."""
    if "overwrite_image_reader_writer" not in dataset:
        raise ValueError(
            "the project's dataset.json must name the image reader; add a line such as "
            '"overwrite_image_reader_writer": "SimpleITKIO"'
        )
    return recursive_find_reader_writer_by_name(dataset["overwrite_image_reader_writer"])


def make_label_manager(dataset):
    return LabelManager(dataset["labels"], dataset.get("regions_class_order"))


def find_cases(folder, dataset):
    """Return the cases in a folder with imagesTr and labelsTr, by name."""
    check_description(folder / "dataset.json", dataset)

    ending = dataset["file_ending"]
    images_by_name = {}
    others = []
    for image in sorted(folder.glob("imagesTr/[!.]*")):
        if match := re.fullmatch(rf"(.+)_\d{{4}}{re.escape(ending)}", image.name):
            images_by_name.setdefault(match[1], []).append(image)
        else:
            others.append(image.name)
    if not images_by_name:
        raise ValueError(f"{folder} has no images such as imagesTr/case_0000{ending}")
    if others:
        print(f"warning: left out what is not named like case_0000{ending} in {folder}: {others}")

    reader = find_reader(dataset)()
    return {
        name: partial(read_case, reader, images, folder / "labelsTr" / f"{name}{ending}", dataset)
        for name, images in images_by_name.items()
    }


def check_description(file, dataset):
    """Refuse a site whose own dataset.json gives the numbers in its files another meaning."""
    if not file.exists():
        return
    own = json.loads(file.read_bytes())
    for field in ("labels", "channel_names"):
        # The order doesn't matter here, since only that of the project is used.
        if own.get(field) != dataset[field]:
            raise ValueError(
                f"the {field} differ: {file} has {own.get(field)}, but the project's dataset.json "
                f"has {dataset[field]}; make them equal"
            )


def read_case(reader, image_files, label_file, dataset):
    image, properties = reader.read_images(list(map(str, image_files)))
    labels, _ = reader.read_seg(str(label_file))
    if len(image) != len(dataset["channel_names"]):
        raise ValueError(f"{image_files[0]} and its channels don't fit dataset.json")
    if image.shape[1:] != labels.shape[1:]:
        raise ValueError(f"{label_file} and its image differ in shape")
    manager = make_label_manager(dataset)
    if unknown := set(np.unique(labels).tolist()) - {*manager.all_labels, manager.ignore_label}:
        raise ValueError(f"{label_file} has labels that dataset.json lacks: {sorted(unknown)}")
    return image, labels, properties


def make_up_cases(site, dataset, count=10):
    """Return small cases with the dataset's channels and labels, by name."""
    return {
        f"made-up-{site}-{number}": partial(make_up_case, site, number, dataset)
        for number in range(count)
    }


def make_up_case(site, number, dataset):
    """Return nested balls, one for each label. Each site has a scanner of its own."""
    generator = np.random.default_rng([site, number])
    shape = generator.integers([8, 18, 18], [11, 21, 21])
    spacing = np.array([2.0, 1.0, 1.0]) * (1 + site % 3 / 10)

    center = shape * generator.uniform(0.4, 0.6, 3)
    distance = np.linalg.norm((np.indices(shape).T - center) * spacing, axis=-1).T
    foreground = make_label_manager(dataset).foreground_labels
    labels = np.zeros(shape, np.float32)
    for label, radius in zip(foreground, np.linspace(7, 4, len(foreground)), strict=True):
        labels[distance < radius] = label

    noise = generator.normal(5 * site, 15, (len(dataset["channel_names"]), *shape))
    return (100 * labels + noise).astype(np.float32), labels[None], {"spacing": spacing.tolist()}
