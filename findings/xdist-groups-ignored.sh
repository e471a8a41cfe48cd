#!/bin/sh
# pytest-xdist 3.8.0 with pytest 9.2.0 (PyPI), seen on 2026-12-25: `--dist loadgroup` ignores the marker xdist_group, without a warning. The tests of
# one group pass, but on all processes, each of which builds the group's fixtures again. With pytest 9.0.2 they stay in one process.
# xdist records a group by assigning to a private attribute of the test item, which pytest 9.2 no longer reads. `--dist loadfile` is not affected.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
cat > test_group.py <<'PYTHON'
import pathlib

import pytest


@pytest.mark.xdist_group("one")
@pytest.mark.parametrize("number", range(20))
def test_where(number, worker_id):
    pathlib.Path("processes", worker_id).touch()
PYTHON
for version in 9.0.2 9.2.0; do
    venv/bin/pip install --quiet --disable-pip-version-check "pytest==$version" pytest-xdist==3.8.0
    for mode in loadgroup loadfile; do
        rm -rf processes && mkdir processes
        venv/bin/pytest --quiet -W error --numprocesses 2 --dist "$mode" >output
        echo "pytest $version, $mode: $(ls processes | wc -l) of 2 processes"
    done
done | tee seen
cat > expected <<'TEXT'
pytest 9.0.2, loadgroup: 1 of 2 processes
pytest 9.0.2, loadfile: 1 of 2 processes
pytest 9.2.0, loadgroup: 2 of 2 processes
pytest 9.2.0, loadfile: 1 of 2 processes
TEXT
diff expected seen
