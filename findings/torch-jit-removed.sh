#!/bin/sh
# PyTorch 2.16.0, seen on 2027-01-04: torch.jit has lost `script` and `interface`. The newest MONAI (1.6.2) and fastai (2.8.12) install beside it
# without a conflict, but use these decorators while they are imported. So `import monai` raises an AttributeError, and `import fastai.layers` an
# ImportError. With decorators that do nothing in their place, both imports succeed, and a U-Net and an activation run.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat > stand_ins.py <<'PY'
import torch

torch.jit.interface = torch.jit.script = lambda code: code
import fastai.layers
import monai

network = monai.networks.nets.UNet(2, 1, 1, channels=(2, 4), strides=(2,))
output = fastai.layers.MishJit()(network(torch.zeros(1, 1, 8, 8)))
print(f"PyTorch {torch.__version__}, with the stand-ins: {tuple(output.shape)}")
assert output.shape == (1, 1, 8, 8)
PY
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
environment/bin/uv pip install --quiet --python environment/bin/python numpy==2.4.6 torch==2.16.0 monai==1.6.2 fastai==2.8.12
environment/bin/python -c "import monai" 2>&1 | grep "module 'torch.jit' has no attribute 'interface'"
environment/bin/python -c "import fastai.layers" 2>&1 | grep -o "cannot import name 'script' from 'torch.jit'"
environment/bin/python stand_ins.py
