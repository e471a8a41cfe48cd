"""Segment volumes with an exported bundle, in plain MONAI."""

import argparse

import torch

# MONAI 1.6 needs this decorator to be imported, and PyTorch 2.16 has removed it.
if not hasattr(torch.jit, "interface"):
    torch.jit.interface = lambda code: code

from monai import bundle

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("bundle", help="the folder with configs/ and models/")
parser.add_argument("images", nargs="+", help="NIfTI files")
parser.add_argument("--output", default="predictions", help="folder for the label maps")
args = parser.parse_args()

bundle.run(
    config_file=f"{args.bundle}/configs/inference.yaml",
    bundle_root=args.bundle,
    images=args.images,
    output_dir=args.output,
)
