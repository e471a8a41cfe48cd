#!/bin/sh
# triton 3.9.0 (PyPI; PyTorch's CUDA build imports it with its first optimizer), seen on 2026-12-25: a program that calls gc.freeze() after the import,
# as Python's manual advises before a fork, ends with some thirty lines on stderr about leaked instances, types and functions. Nothing has leaked that
# matters, and the exit code is 0. There are no such lines if the program freezes before the import, or unfreezes at its exit.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile triton==3.9.0
reports() {
    venv/bin/python -c "import atexit, gc; $2" 2>errors
    echo "$1: $(grep -c '^nanobind: leaked' errors || true) reports"
}
{
    reports "import" "import triton"
    reports "freeze, import" "gc.freeze(); import triton"
    reports "import, freeze" "import triton; gc.freeze()"
    reports "import, freeze, unfreeze at the exit" "import triton; gc.freeze(); atexit.register(gc.unfreeze)"
} | tee seen
cat > expected <<'TEXT'
import: 0 reports
freeze, import: 0 reports
import, freeze: 3 reports
import, freeze, unfreeze at the exit: 0 reports
TEXT
diff expected seen
