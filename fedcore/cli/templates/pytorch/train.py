"""Classify folders of images with a torchvision ResNet: an ordinary PyTorch script.

Each worker's folder has a subfolder for each class, or train/, val/ and test/ with such subfolders.
Without a folder, the script trains on handwritten digits that come with FedCore.
"""

import argparse
import mimetypes
import os
import re
import unicodedata
import zlib
from collections import Counter
from contextlib import suppress
from pathlib import Path

import torch
from model import make_model, make_transform, read_image
from PIL import Image
from torch.nn.functional import cross_entropy, one_hot
from torch.utils.data import DataLoader

import fedcore
from fedcore.metrics import MetricInputError, by_class

HIDDEN = re.compile(r"[.@$]|__MACOSX|lost\+found|System Volume|Thumbs\.db|desktop\.ini")
PART = re.compile(r"(?:[a-z]+_)?(train|val|test)(?:ing|id|idation)?(?:[_ -]?(?:set|data))?")
MIN_BATCH = 8  # with fewer images, BatchNorm can make the gradients explode
ONLY_EVALUATES = bool(os.environ.get("FEDCORE_EVALUATE_ONLY"))  # as in `fedcore evaluate`


class Images(torch.utils.data.Dataset):
    def __init__(self, samples, transform):
        self.samples = samples
        self.transform = transform

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, position):
        path, label, _checksum = self.samples[position]
        return self.transform(read_image(path)), label


def subfolders(folder):
    """Return them by name. A Mac may spell a name with an accent in another way."""
    visible = [path for path in folder.iterdir() if path.is_dir() and not HIDDEN.match(path.name)]
    return {unicodedata.normalize("NFC", path.name): path for path in sorted(visible)}


def list_files(folder):
    yield from sorted(path for path in folder.iterdir() if not path.is_dir())
    for subfolder in subfolders(folder).values():
        yield from list_files(subfolder)


def find_parts(folder, classes):
    """Return the folders that have the classes, by "train", "val" and "test"."""
    inner = {name: path for name, path in subfolders(folder).items() if subfolders(path)}
    parts = {}
    for name, path in inner.items():
        if (match := PART.fullmatch(name.lower())) and parts.setdefault(match[1], path) != path:
            raise ValueError(f"{folder} has both {parts[match[1]].name}/ and {name}/; move one")
    if "train" in parts:
        leave_out({path: "not train, val or test" for path in {*subfolders(folder).values()} - {*parts.values()}})
        return {part: find_parts(path, classes)["train"] for part, path in parts.items()}
    # An archive unpacks into a folder of its own.
    if len(subfolders(folder)) == len(inner) == 1 and inner.keys().isdisjoint(classes or ()):
        return find_parts(*inner.values(), classes)
    return {"train": folder}


def find_classes(folder):
    found = subfolders(folder)
    is_no_class = [PART.fullmatch(name.lower()) or name.lower() in {"images", "masks"} for name in found]
    if len(found) < 2 or sum(map(bool, is_no_class)) > 1:
        raise ValueError(f"{folder} needs a subfolder for each class, as in cat/1.jpg, but has {list(found)}; if it lacks some, list all with --classes")
    deeper = {tuple(subfolders(path)) for path in found.values()}
    if len(deeper) == 1 and len(*deeper) > 1:
        raise ValueError(f"each of {list(found)} in {folder} has {list(*deeper)}; pass a folder that has only classes, or confirm them with --classes")
    return list(found)


def leave_out(reasons):
    for path, reason in reasons.items():
        print(f"left out {path}: {reason}")
    if reasons:
        print(f"warning: left out {len(reasons)}, such as {min(reasons)}: {reasons[min(reasons)]}")


def scan(folder, classes):
    """Return the path, the label and a checksum of the pixels of each image."""
    samples, reasons, brightest = [], {}, 0
    for name, class_folder in subfolders(folder).items():
        if name not in classes:
            raise ValueError(f"{class_folder} is none of the classes {classes}")
        before, lost = len(samples), []
        for path in list_files(class_folder):
            if HIDDEN.match(path.name):
                continue
            if re.search(r"_mask(_\d+)?$", path.stem) and "mask" not in name.lower():
                reasons[path] = "it is a segmentation mask"
                continue
            try:
                image = read_image(path)
            except (OSError, ValueError, SyntaxError) as error:
                reasons[path] = error
                lost.append(path)
                continue
            brightest = max(brightest, image.convert("L").getextrema()[1])
            samples.append((path, classes.index(name), zlib.crc32(image.tobytes())))
        # Notes beside the images are no loss, unless there is nothing else.
        pictures = [path for path in lost if "image/" in str(mimetypes.guess_type(path)[0])]
        if lost and (len(samples) == before or 5 * len(pictures) > len(samples) - before):
            path = (pictures or lost)[0]
            raise ValueError(f"cannot read {len(lost)} files of {name}, such as {path}: {reasons[path]}")
    if samples and brightest < 20:
        raise ValueError(f"all images in {folder} are nearly black; if they have 10 or 12 bits, set WHITE in model.py")
    leave_out(reasons)
    return samples
