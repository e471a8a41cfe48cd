"""Classify images with a trained model, in plain PyTorch."""

import argparse

import torch
from model import make_model, make_transform
from PIL import Image
from safetensors.torch import load_file

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("weights", help="model.safetensors or best.safetensors of a run")
parser.add_argument("images", nargs="+")
parser.add_argument("--classes", nargs="+", required=True, help="all classes, in any order")
parser.add_argument("--size", type=int, required=True, help="as in training: 224 unless you set it")
args = parser.parse_args()

classes = sorted(args.classes)  # training has numbered them in this order
model = make_model(len(classes)).eval()
model.load_state_dict(load_file(args.weights))
transform = make_transform(args.size)
for path in args.images:
    image = transform(Image.open(path).convert("RGB"))
    with torch.no_grad():
        probabilities = model(image[None])[0].softmax(0)
    print(f"{path}: {classes[probabilities.argmax()]} ({probabilities.max():.0%})")
