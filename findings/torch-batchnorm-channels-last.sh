#!/bin/sh
# PyTorch 2.15.0 on a CPU with one thread, seen on 2026-12-26: batch_norm in training mode is about a thousand times less precise if its float32 input
# has the channels last in memory, and most pixels have the same value, as the background of a scan or a digit has. Against float64, the
# normalized values were off by more than 1e-4, and by less than 1e-6 with the usual layout. The guess was that a layout changes only the last bits.
# With random pixels, the error is much smaller.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat > normalize.py <<'PY'
import torch
from torch.nn.functional import batch_norm

torch.set_num_threads(1)
torch.manual_seed(0)
noise = torch.rand(32, 32, 26, 26)
errors = {}
for content, images in {"flat": 0.61 + 0.37 * (noise > 0.93), "random": noise}.items():
    exact = batch_norm(images.double(), None, None, training=True)
    for layout in (torch.contiguous_format, torch.channels_last):
        found = batch_norm(images.contiguous(memory_format=layout), None, None, training=True)
        errors[content, layout] = (found - exact).abs().max().item()
        print(torch.__version__, content, layout, f"{errors[content, layout]:.1e}")
assert errors["flat", torch.contiguous_format] < 1e-6
assert errors["flat", torch.channels_last] > max(1e-4, 10 * errors["random", torch.channels_last])
PY
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
environment/bin/uv pip install --quiet --python environment/bin/python numpy==2.4.6 torch==2.15.0
environment/bin/python normalize.py
