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
from contextlib import suppress
from pathlib import Path

import torch
from model import make_model, make_transform, read_image
from PIL import Image
from torch.nn.functional import cross_entropy, one_hot
from torch.utils.data import DataLoader

import fedcore
from fedcore.metrics import MetricInputError, by_class
from fedcore.tasks.mnist import load_mnist

HIDDEN = re.compile(r"[.@$]|__MACOSX|lost\+found|System Volume|Thumbs\.db|desktop\.ini")
PART = re.compile(r"(?i)(?:[a-z]+_)?(train|val|test)(?:ing|id|idation)?(?:[_ -]?(?:set|data))?")
MIN_BATCH = 8  # with fewer images, BatchNorm can make the gradients explode
EXPORTS = "FEDCORE_EXPORT" in os.environ
TRAINS = not (EXPORTS or os.environ.get("FEDCORE_EVALUATE_ONLY"))


class Images(torch.utils.data.Dataset):
    def __init__(self, samples, transform):
        self.samples, self.transform = samples, transform

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, position):
        path, label, _checksum = self.samples[position]
        return self.transform(read_image(path)), label


def subfolders(folder):
    """Return them by name. A Mac may encode the accents in a name in another way."""
    visible = [path for path in folder.iterdir() if path.is_dir() and not HIDDEN.match(path.name)]
    return {unicodedata.normalize("NFC", path.name): path for path in sorted(visible)}


def list_files(folder):
    for path in sorted(path for path in folder.iterdir() if not HIDDEN.match(path.name)):
        yield from list_files(path) if path.is_dir() else [path]


def find_parts(folder, classes):
    """Return the folders that have the classes, by "train", "val" and "test"."""
    found = subfolders(folder)
    nested = [path for name, path in found.items() if subfolders(path) and name not in classes]
    parts = {match[1].lower(): path for path in nested if (match := PART.fullmatch(path.name))}
    if "train" in parts:
        for other in set(found.values()) - set(parts.values()):
            print(f"warning: left out {other}, which is not the one train, val or test folder")
        return {part: find_parts(path, classes)["train"] for part, path in parts.items()}
    is_unpacked_archive = len(found) == len(nested) == 1
    return find_parts(nested[0], classes) if is_unpacked_archive else {"train": folder}


def find_classes(folder):
    found = subfolders(folder)
    reserved = [name for name in found if PART.fullmatch(name) or name in {"images", "masks"}]
    # If all have the same subfolders, they are more likely hospitals than classes.
    inner = {tuple(subfolders(path)) for path in found.values()}
    if len(found) < 2 or len(reserved) > 1 or (len(inner) == 1 and len(*inner) > 1):
        problem = f"{folder} needs a subfolder for each class, as in cat/1.jpg"
        raise ValueError(f"{problem}. If {list(found)} are classes, list all with --classes")
    return sorted(found)


def scan(folder, classes):
    """Return the path, the label and a checksum of the pixels of each image."""
    loose = [path for path in folder.iterdir() if path.is_file() and not HIDDEN.match(path.name)]
    left_out = [f"{path}: it is in no class" for path in sorted(loose)]
    samples, brightest = [], 0
    for name, class_folder in subfolders(folder).items():
        if name not in classes:
            raise ValueError(f"{class_folder} is none of the classes {classes}")
        own, lost = [], []
        for path in list_files(class_folder):
            if re.search(r"_mask(_\d+)?$", path.stem) and "mask" not in name.lower():
                left_out.append(f"{path}: it is a segmentation mask")
                continue
            try:
                image = read_image(path)
            except (OSError, ValueError, SyntaxError) as error:
                left_out.append(f"{path}: {error}")
                lost.append(mimetypes.guess_type(path)[0] or "")
            else:
                own.append((path, classes.index(name), zlib.crc32(image.tobytes())))
                brightest = max(brightest, image.convert("L").getextrema()[1])
        lost_pictures = sum(kind.startswith("image/") for kind in lost)  # notes are no loss
        if lost and (not own or 4 * lost_pictures > len(own)):
            raise ValueError(f"cannot read {len(lost)} files of {name}, such as {left_out[-1]}")
        samples += own
    if brightest < 20:
        raise ValueError(f"{folder} has no images, or only black ones; see WHITE in model.py")
    if left_out:
        print(f"warning: left out {len(left_out)} file(s): {left_out[0]}", *left_out[1:], sep="\n")
    return samples


def load_images(folder, classes):
    """Return the samples for training, those for validation, and the names of the classes."""
    parts = find_parts(folder, classes)
    is_listed = bool(classes)
    classes = sorted(classes) or find_classes(parts["train"])
    if not TRAINS:
        samples = scan(parts.get("test") or parts.get("val") or parts["train"], classes)
        return samples, samples, classes

    train = scan(parts["train"], classes)
    if "val" in parts:
        validation = scan(parts["val"], classes)
    else:
        # Hold out a fifth by the pixels, so that an image stays on its side when it is renamed or
        # others are added. If one person has several images, split by person instead.
        trained = {label for _, label, checksum in train if checksum % 5}
        validation = [sample for sample in train if sample[2] % 5 == 0 and sample[1] in trained]
    # This also keeps the copies of a validation image out of the training.
    held_out = {checksum for _, _, checksum in validation}
    train = [sample for sample in train if sample[2] not in held_out]
    if len(train) < MIN_BATCH:
        raise ValueError(f"{folder} has fewer than {MIN_BATCH} different images to train on")
    # Only with --classes may a worker lack a class.
    if not is_listed and (lacking := set(classes) - {classes[label] for _, label, _ in train}):
        raise ValueError(f"{folder} has no images of {sorted(lacking)} to train on; see --classes")
    return train, validation, classes


def load_digits(transform):
    """Return 600 digits of this worker's own, for training and for validation."""
    digits = load_mnist().train
    first = 600 * int(os.environ.get("FEDCORE_WORKER_INDEX", "0"))
    rows = [row % len(digits) for row in range(first, first + 600)]
    images = [transform(Image.fromarray(digits.images[row]).convert("RGB")) for row in rows]
    samples = list(zip(images, digits.labels[rows].tolist(), strict=True))
    return samples[:480], samples[480:]


def main(args):
    size = args.size or (224 if args.data else 32)
    transform = make_transform(size)
    if args.data:
        *parts, classes = load_images(Path(args.data), args.classes)
        train, validation = (Images(samples, transform) for samples in parts)
    else:
        print("No --data was given, so this trains on handwritten digits.")
        train, validation = load_digits(transform)
        classes = [f"digit {digit}" for digit in range(10)]
    has_small_rest = len(train) > args.batch_size and len(train) % args.batch_size < MIN_BATCH
    loader = DataLoader(train, args.batch_size, shuffle=True, drop_last=has_small_rest)

    device = "cuda" if torch.cuda.is_available() else "cpu"
    model = make_model(len(classes)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)

    @torch.no_grad()
    def evaluate():
        if len(validation) == 0:
            return {"samples": 0}
        model.eval()
        batches = DataLoader(validation, args.batch_size)
        outputs = [(model(inputs.to(device)).cpu(), targets) for inputs, targets in batches]
        logits, targets = map(torch.cat, zip(*outputs, strict=True))
        hits = (logits.argmax(1) == targets).double()
        metrics = {"loss": cross_entropy(logits, targets).item(), "accuracy": hits.mean().item()}
        with suppress(MetricInputError):  # it takes up to 256 classes, with short names
            in_class = one_hot(targets, len(classes)).bool()
            recalls = torch.where(in_class, hits[:, None], torch.nan)
            metrics["balanced_accuracy"] = by_class(recalls, classes)
        return {"samples": len(targets), **metrics}

    # Alone, this is range(args.epochs). In a job, the workers' models are averaged between rounds,
    # and evaluate() is called on the result. The model's file gets the classes and the size.
    agree = {"classes": classes, "size": fedcore.Stored(size)}
    for _ in fedcore.epochs(args.epochs, model, optimizer, loader, evaluate=evaluate, agree=agree):
        model.train()
        for inputs, targets in fedcore.batches(loader):  # lets a round end within an epoch
            loss = cross_entropy(model(inputs.to(device)), targets.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            fedcore.log(loss=loss)

    print("accuracy on this worker's validation images:", evaluate().get("accuracy"))
    if args.output or EXPORTS:
        saved = {"classes": classes, "size": size, "model": model.cpu().state_dict()}
        torch.save(saved, args.output or "classifier.pt")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    # In a job, this variable has the path of the worker's own data.
    parser.add_argument("--data", default=os.environ.get("FEDCORE_DATA"), help="folder of images")
    parser.add_argument("--classes", nargs="+", default=[], help="all, if a worker lacks some")
    parser.add_argument("--size", type=int, help="width and height; default: 224, or 32 for digits")
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--batch-size", type=int, default=32)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--output", help="file to save the model in; a job saves it anyway")
    main(parser.parse_args())
