"""Classify folders of images with a torchvision ResNet: an ordinary PyTorch script.

Each worker's folder has a subfolder for each class, or train/ and val/ with those subfolders.
Without a folder, the script trains on handwritten digits that come with FedCore.
"""

import argparse
import os
import zlib
from pathlib import Path

import torch
from model import make_model, make_transform
from torch import nn
from torch.utils.data import DataLoader, Subset
from torchvision import datasets

import fedcore


def read_image(path):
    """Return an image, or raise an error that names the damaged file."""
    try:
        return datasets.folder.default_loader(path)
    except OSError as error:
        raise OSError(f"cannot read {path}: {error}") from error


class Images(datasets.ImageFolder):
    """An ImageFolder that numbers the given classes, even if it has no images of some."""

    def __init__(self, root, classes, transform):
        self.all_classes = classes
        super().__init__(root, transform, loader=read_image, allow_empty=True)

    def find_classes(self, directory):
        found = [entry.name for entry in Path(directory).glob("[!.]*") if entry.is_dir()]
        if not found:
            raise ValueError(f"{directory} needs a subfolder for each class, as in cat/1.jpg")
        classes = sorted(self.all_classes or found)
        if unknown := set(found) - set(classes):
            raise ValueError(f"{directory} has other classes too: {sorted(unknown)}")
        return classes, {name: number for number, name in enumerate(classes)}


def load_images(folder, classes, transform):
    """Return the training images, the validation images, and the names of the classes."""
    if (folder / "train").is_dir() and (folder / "val").is_dir():
        train = Images(folder / "train", classes, transform)
        return train, Images(folder / "val", train.classes, transform), train.classes

    images = Images(folder, classes, transform)
    if os.environ.get("FEDCORE_EVALUATE_ONLY"):  # as in `fedcore evaluate`, which trains on nothing
        return images, images, images.classes

    # Hold out a fifth by file name, so that an image stays on its side when others are added.
    # If one person has several images, split by person instead.
    train, validation = [], []
    for position, (path, _) in enumerate(images.samples):
        name = Path(path).relative_to(folder).as_posix()
        is_held_out = zlib.crc32(name.encode()) % 5 == 0
        (validation if is_held_out else train).append(position)
    return Subset(images, train), Subset(images, validation), images.classes


def load_digits(transform):
    """Return 600 digits of this worker's own, in the form of `load_images`."""
    from PIL import Image

    from fedcore.tasks.mnist import load_mnist

    print("No --data was given, so this trains on handwritten digits.")
    digits = load_mnist().train
    first = 600 * int(os.environ.get("FEDCORE_WORKER_INDEX", "0"))
    rows = [row % len(digits) for row in range(first, first + 600)]
    samples = [
        (transform(Image.fromarray(digits.images[row]).convert("RGB")), int(digits.labels[row]))
        for row in rows
    ]
    return samples[:480], samples[480:], list("0123456789")


def main(args):
    if args.data:
        transform = make_transform(args.size or 224)
        train, validation, classes = load_images(Path(args.data), args.classes, transform)
    else:
        train, validation, classes = load_digits(make_transform(args.size or 32))
    # BatchNorm may fail on a last batch of a single image.
    has_single = len(train) % args.batch_size == 1
    train_loader = DataLoader(train, args.batch_size, shuffle=True, drop_last=has_single)
    validation_loader = DataLoader(validation, args.batch_size)

    device = "cuda" if torch.cuda.is_available() else "cpu"
    model = make_model(len(classes)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)

    @torch.no_grad()
    def evaluate():
        model.eval()
        samples, loss, correct = 0, 0.0, 0
        for inputs, targets in validation_loader:
            logits = model(inputs.to(device)).cpu()
            samples += len(targets)
            loss += nn.functional.cross_entropy(logits, targets, reduction="sum").item()
            correct += (logits.argmax(1) == targets).sum().item()
        if samples == 0:
            return {"samples": 0}
        return {"samples": samples, "loss": loss / samples, "accuracy": correct / samples}

    # Alone, this is range(args.epochs). In a job, the workers' models are averaged between rounds,
    # and evaluate() is called on the result.
    epochs = fedcore.epochs(
        args.epochs, model, optimizer, train_loader, evaluate=evaluate, agree={"classes": classes}
    )
    for _epoch in epochs:
        model.train()
        for inputs, targets in fedcore.batches(train_loader):  # lets a round end within an epoch
            loss = nn.functional.cross_entropy(model(inputs.to(device)), targets.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            fedcore.log(loss=loss)

    print(evaluate())
    if args.output:
        torch.save({"classes": classes, "model": model.cpu().state_dict()}, args.output)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    # In a job, this variable has the path of the worker's own data.
    parser.add_argument("--data", default=os.environ.get("FEDCORE_DATA"), help="folder of images")
    parser.add_argument("--classes", nargs="+", help="all classes, if a worker lacks some")
    parser.add_argument("--size", type=int, help="width and height; default: 224, or 32 for digits")
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--batch-size", type=int, default=32)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--output", help="file to save the model in; a job saves it anyway")
    main(parser.parse_args())
