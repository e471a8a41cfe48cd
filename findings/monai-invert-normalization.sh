#!/bin/sh
# MONAI 1.6.2, seen on 2027-01-05: Invertd undoes not only the spatial transforms of a pipeline, but also NormalizeIntensityd. A predicted label map
# is multiplied by the image's standard deviation, and gets its mean added, without a warning. Here, the labels 0 and 1 become 200 and 300.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat > invert.py <<'PY'
import torch

torch.jit.interface = lambda code: code  # see torch-jit-removed.sh
from monai.data import MetaTensor
from monai.transforms import Compose, Flipd, Invertd, NormalizeIntensityd

preprocessing = Compose([Flipd("image", 0), NormalizeIntensityd("image")])
case = preprocessing({"image": MetaTensor(torch.tensor([[[100.0, 300.0], [100.0, 300.0]]]))})
case["pred"] = (case["image"] > 0).float()
labels = Invertd("pred", preprocessing, orig_keys="image")(case)["pred"].unique().tolist()
print(f"the labels after Invertd: {labels}")
assert labels == [200, 300]
PY
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
environment/bin/uv pip install --quiet --python environment/bin/python numpy==2.4.6 torch==2.16.0 monai==1.6.2
environment/bin/python invert.py
