#!/bin/sh
# MONAI 1.6.2, seen on 2027-01-05: the Hausdorff distance of two 2D masks changes if they are stored as volumes of one slice, as in a NIfTI file.
# Every voxel of such a volume touches its border, and so counts as surface. A hole in a square is 5 pixels from the square's outline, but the
# volumes give 2, without a warning.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat > slices.py <<'PY'
import torch

torch.jit.interface = lambda code: code  # see torch-jit-removed.sh
from monai.metrics import compute_hausdorff_distance

square = torch.zeros(1, 1, 20, 20)
square[..., 2:18, 2:18] = 1
with_hole = square.clone()
with_hole[..., 8:12, 8:12] = 0
flat = compute_hausdorff_distance(with_hole, square, include_background=True).item()
volume = compute_hausdorff_distance(with_hole[..., None], square[..., None], include_background=True).item()
print(f"as images: {flat}; as volumes of one slice: {volume}")
assert (flat, volume) == (5, 2)
PY
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
environment/bin/uv pip install --quiet --python environment/bin/python numpy==2.4.6 scipy==1.17.1 torch==2.16.0 monai==1.6.2
environment/bin/python slices.py
