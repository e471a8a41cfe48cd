"""Classify images with a trained model, in plain PyTorch."""

import argparse
import json
from pathlib import Path

import torch
from model import make_model, make_transform, read_image
from safetensors import safe_open
from safetensors.torch import load_file


def load(path):
    """Return the weights as "model", and the "classes" and the "size" if the file has them."""
    if not path.endswith(".safetensors"):
        return torch.load(path, weights_only=True)
    with safe_open(path, "pt") as file:
        header = file.metadata() or {}
    classes = json.loads(header.get("fedcore.agreed.classes", "null"))
    size = json.loads(header.get("fedcore.agreed.size", "null"))
    return {"model": load_file(path), "classes": classes, "size": size}


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("weights", help="a run's model.safetensors, or classifier.pt from an export")
parser.add_argument("images", nargs="+")
parser.add_argument("--classes", nargs="+", default=[], help="all, if the file lacks them")
parser.add_argument("--size", type=int, help="as in training, if the file lacks it")
args = parser.parse_args()

for path in (args.weights, *args.images):
    if not Path(path).is_file():
        parser.error(f"there is no file {path}")
saved = load(args.weights)
classes = saved["classes"] or sorted(args.classes)  # training has numbered them in this order
size = saved["size"] or args.size
if not (classes and size):
    parser.error("this file has only weights; pass --classes and --size as in training")
if sorted(args.classes) not in ([], classes) or args.size not in (None, size):
    parser.error(f"the model was trained with the classes {classes} and the size {size}")

model = make_model(len(classes)).eval()
model.load_state_dict(saved["model"])
transform = make_transform(size)
for path in args.images:
    with torch.no_grad():
        probabilities = model(transform(read_image(path))[None])[0].softmax(0)
    print(f"{path}: {classes[probabilities.argmax()]} ({probabilities.max():.0%})")
