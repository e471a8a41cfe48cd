#!/bin/sh
# MONAI 1.6.2 with PyTorch 2.16.0, seen on 2027-01-04: the two install together without a conflict, but `import monai` raises
# "AttributeError: module 'torch.jit' has no attribute 'interface'". MONAI imports all of its networks at once, and one of them uses that decorator,
# which this PyTorch no longer has. With a decorator that does nothing in its place, the import succeeds and a U-Net runs.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat > unet.py <<'PY'
import torch

torch.jit.interface = lambda cls: cls
import monai

network = monai.networks.nets.UNet(2, 1, 1, channels=(2, 4), strides=(2,))
shape = tuple(network(torch.zeros(1, 1, 8, 8)).shape)
print(f"MONAI {monai.__version__}, PyTorch {torch.__version__}, with the stand-in: {shape}")
assert shape == (1, 1, 8, 8)
PY
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
environment/bin/uv pip install --quiet --python environment/bin/python numpy==2.4.6 torch==2.16.0 monai==1.6.2
environment/bin/python -c "import monai" 2>&1 | grep "module 'torch.jit' has no attribute 'interface'"
environment/bin/python unet.py
