"""Find and check a site's volumes, or make some up."""

import json
import zlib

import nibabel
import numpy as np


def find_cases(folder, classes, channels):
    """Return the files of each case in imagesTr/ and labelsTr/, after checking their headers."""
    check_class_names(folder / "dataset.json", classes)
    # The Decathlon's archives also have hidden files, which are no volumes.
    files = sorted((folder / "imagesTr").glob("[!.]*"))
    images = [file for file in files if file.name.lower().endswith((".nii", ".nii.gz"))]
    if not images:
        raise ValueError(f"{folder} needs NIfTI files, such as imagesTr/case_1.nii.gz")
    if others := [file.name for file in files if file not in images]:
        print(f"warning: left out what is no NIfTI file in {folder / 'imagesTr'}: {others}")
    cases = [{"image": image, "label": folder / "labelsTr" / image.name} for image in images]
    for case in cases:
        check_headers(case["image"], case["label"], channels)
    return cases


def check_class_names(path, classes):
    """Refuse a dataset.json that numbers the classes differently. A site needs no such file."""
    if not path.exists():
        return
    expected = {str(label): name.lower() for label, name in enumerate(classes, start=1)}
    labels = json.loads(path.read_bytes()).get("labels", {})
    for key, value in labels.items():
        # The Decathlon maps numbers to names, and nnU-Net names to numbers.
        label, name = (key, value) if key.isdigit() else (str(value), key)
        if label != "0" and expected.get(label) != name.lower():
            raise ValueError(f"{path} has the labels {labels}; edit classes in inference.yaml")


def check_headers(image_path, label_path, channels):
    if not label_path.exists():
        raise ValueError(f"{label_path} is missing; a case without findings needs one of zeros")
    image = nibabel.load(image_path)
    label = nibabel.load(label_path)
    has_same_voxels = np.allclose(image.affine, label.affine, atol=1e-3)
    if image.shape[:3] != label.shape or not has_same_voxels:
        raise ValueError(f"{label_path} must be a 3D label map with the voxels of {image_path}")
    if np.prod(image.shape[3:]) != channels:
        raise ValueError(f"{image_path} has the shape {image.shape}; edit image_channels")
    # MONAI takes any unit for millimeters.
    unit, _time_unit = image.header.get_xyzt_units()
    if unit not in ("mm", "unknown"):
        raise ValueError(f"{image_path} has its spacing in {unit}; convert it to mm")


def split(cases):
    """Return the cases for training, and a fifth for validation.

    The file name decides, so that a case stays on its side when others are added. If one person
    has several scans, split by person instead.
    """
    train, validation = [], []
    for case in cases:
        is_held_out = zlib.crc32(case["image"].name.encode()) % 5 == 0
        (validation if is_held_out else train).append(case)
    return train, validation


def make_up_cases(folder, count, labels, seed, channels=1):
    """Write noisy volumes of several sizes and spacings, with a ball for each of these labels."""
    random = np.random.default_rng(seed)
    for name in ("imagesTr", "labelsTr"):
        (folder / name).mkdir(parents=True)
    for number in range(count):
        shape = random.integers(18, 27, 3)
        spacing = random.uniform(1.5, 2.5, 3)
        voxels = np.moveaxis(np.indices(shape), 0, -1)
        mask = np.zeros(shape, np.uint8)
        for label in labels:  # later ones are smaller
            center = shape * random.uniform(0.35, 0.65, 3)
            distances = np.linalg.norm((voxels - center) * spacing, axis=-1)
            mask[distances < random.uniform(11, 15) / label**0.7] = label
        scan = (mask[..., None] + random.normal(0, 0.3, (*shape, channels))).squeeze()

        # Scanners differ in the directions of their axes too.
        affine = np.diag([*(spacing * random.choice([-1, 1], 3)), 1])
        for name, array in (("imagesTr", scan.astype(np.float32)), ("labelsTr", mask)):
            nibabel.save(nibabel.Nifti1Image(array, affine), folder / name / f"{number}.nii.gz")
