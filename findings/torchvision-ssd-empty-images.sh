#!/bin/sh
# torchvision 0.29.2, seen on 2027-01-05: SSD learns nothing from an image without objects. It takes three background anchors for each matched one, and so
# none from such an image. Its loss is then 0 however many false alarms it raises. The guess was that healthy images teach it the background, as they do FCOS.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat > losses.py <<'PY'
import torch
from torchvision.models import detection

torch.manual_seed(0)
images = [torch.rand(3, 64, 64) for _ in range(2)]
healthy = [{"boxes": torch.zeros(0, 4), "labels": torch.zeros(0, dtype=torch.int64)}] * 2
options = {"weights": None, "weights_backbone": None, "num_classes": 3}
ssd = detection.ssdlite320_mobilenet_v3_large(**options)
fcos = detection.fcos_resnet50_fpn(**options, min_size=64, max_size=64)
ssd_loss, fcos_loss = (sum(model(images, healthy).values()).item() for model in (ssd, fcos))
print(f"loss on healthy images: SSD {ssd_loss}, FCOS {fcos_loss}")
assert ssd_loss == 0 < fcos_loss
PY
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
environment/bin/uv pip install --quiet --python environment/bin/python numpy==2.4.6 torch==2.16.0 torchvision==0.29.2
environment/bin/python losses.py
