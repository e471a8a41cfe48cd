#!/bin/sh
# pycocotools 2.0.11, seen on 2027-01-05: a detector that finds 7 of 10 objects, without a false alarm, does not reach the recall point 0.70. The points come
# from linspace, whose 0.70 is 0.7000000000000001. The AP is 70/101, whereas 6 of 10 give 61/101 and 8 of 10 give 81/101. The guess was 71/101.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat > evaluate.py <<'PY'
import contextlib
import io

from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval

boxes = [{"image_id": 1, "category_id": 1, "bbox": [20 * number, 0, 10, 10]} for number in range(10)]
points = {}
for found in (6, 7, 8):
    with contextlib.redirect_stdout(io.StringIO()):
        truth = COCO()
        annotations = [box | {"id": number, "area": 100, "iscrowd": 0} for number, box in enumerate(boxes, 1)]
        truth.dataset = {"images": [{"id": 1}], "categories": [{"id": 1}], "annotations": annotations}
        truth.createIndex()
        evaluation = COCOeval(truth, truth.loadRes([box | {"score": 0.9} for box in boxes[:found]]), "bbox")
        evaluation.evaluate()
        evaluation.accumulate()
        evaluation.summarize()
    points[found] = round(101 * evaluation.stats[0])
print("recall points reached, by objects found:", points)
assert points == {6: 61, 7: 70, 8: 81}
PY
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check numpy==2.4.6 pycocotools==2.0.11
environment/bin/python evaluate.py
