"""Images with annotations in COCO's format, and made-up ones."""

import json
import math
import zlib
from collections import defaultdict

import torch
from model import LABELS, read_image
from PIL import ExifTags, Image


class CocoImages(torch.utils.data.Dataset):
    """The images of a folder that its annotations.json lists, either held out or for training."""

    def __init__(self, folder, *, held_out):
        self.folder = folder
        coco = json.loads((folder / "annotations.json").read_bytes())
        self.images = [image for image in coco["images"] if is_held_out(image) == held_out]
        for image in self.images:
            check_size(self.path_of(image), image)
        image_ids = {image["id"] for image in coco["images"]}

        # Go by the names of the classes, because each site's tool may number them differently.
        label_of_name = {name: label for label, name in LABELS.items()}
        name_of_id = {category["id"]: category["name"] for category in coco["categories"]}
        self.annotations = defaultdict(list)
        for annotation in coco["annotations"]:
            name = name_of_id[annotation["category_id"]]
            if name not in label_of_name:
                raise ValueError(f"the class {name!r} is not in LABELS; add it in model.py")
            if annotation["image_id"] not in image_ids:
                raise ValueError(f"{folder} lists no image with the id {annotation['image_id']!r}")
            left, top, width, height = map(float, annotation["bbox"])
            box = [left, top, left + width, top + height]
            if not all(map(math.isfinite, box)):
                raise ValueError(f"{folder} has the bbox {box} for image {annotation['image_id']}")
            is_crowd = bool(annotation.get("iscrowd"))
            self.annotations[annotation["image_id"]].append((box, label_of_name[name], is_crowd))

    def __len__(self):
        return len(self.images)

    def __getitem__(self, index):
        image = self.images[index]
        target = make_target(self.annotations[image["id"]])
        return read_image(self.path_of(image)), target, patient_of(image)

    def path_of(self, image):
        return self.folder / image["file_name"].replace("\\", "/")  # as Windows writes it


def check_size(path, image):
    """Refuse boxes that were drawn on another size of an image, or before it was turned upright."""
    with Image.open(path) as file:
        lies_on_its_side = file.getexif().get(ExifTags.Base.Orientation, 1) >= 5
        size = file.size[::-1] if lies_on_its_side else file.size
    listed = (int(image.get("width") or size[0]), int(image.get("height") or size[1]))
    if listed != size:
        raise ValueError(f"a viewer shows {path} with the size {size}, not {listed} as listed")


def patient_of(image):
    return str(image.get("patient", image["file_name"]))


def is_held_out(image):
    """Hold out a fifth of the patients. Each stays on the same side when others are added."""
    return zlib.crc32(patient_of(image).encode()) % 5 == 0


def make_target(annotations):
    """Return torchvision's dict for an image, given (box, label, is_crowd) for each annotation."""
    boxes, labels, is_crowd = zip(*annotations, strict=True) if annotations else ((), (), ())
    return {
        "boxes": torch.tensor(boxes, dtype=torch.float32).reshape(-1, 4),
        "labels": torch.tensor(labels, dtype=torch.int64),
        "iscrowd": torch.tensor(is_crowd, dtype=torch.bool),
    }


def make_up_images(count, seed):
    """Return noisy images with up to two patches, whose brightness shows their class."""
    random = torch.Generator().manual_seed(seed)

    def draw(low, high):
        return int(torch.randint(low, high + 1, (), generator=random))

    samples = []
    for patient in range(count):
        height, width = 64, draw(64, 96)
        image = torch.zeros(3, height, width)
        annotations = []
        for _ in range(draw(0, 2)):
            number = draw(0, len(LABELS) - 1)
            left, top = draw(0, width - 24), draw(0, height - 24)
            right, bottom = left + draw(12, 24), top + draw(12, 24)
            image[:, top:bottom, left:right] = 0.8 * (number + 1) / len(LABELS)
            annotations.append(([left, top, right, bottom], sorted(LABELS)[number], False))
        image += 0.2 * torch.rand(height, width, generator=random)
        samples.append((image, make_target(annotations), patient))
    return samples
