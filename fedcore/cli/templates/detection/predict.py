"""Detect objects with an exported model, in plain torchvision. Prints a line of JSON per image."""

import argparse
import json

import torch
from model import LABELS, make_model, read_image

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("weights", help="detector.pt, from `fedcore export`")
parser.add_argument("images", nargs="+")
parser.add_argument("--min-score", type=float, default=0.5)
args = parser.parse_args()

model = make_model().eval()
model.load_state_dict(torch.load(args.weights, weights_only=True))
for path in args.images:
    with torch.no_grad():
        [found] = model([read_image(path)])
    rows = zip(*(found[key].tolist() for key in ("labels", "scores", "boxes")), strict=True)
    objects = [
        {"class": LABELS[label], "score": score, "box": box}
        for label, score, box in rows
        if label in LABELS and score >= args.min_score
    ]
    print(json.dumps({"image": path, "objects": objects}))
