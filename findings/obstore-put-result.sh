#!/bin/sh
# obstore 0.12.1 (PyPI), seen on 2026-12-26: the result of a put cannot be passed as the `mode` of the next one if its version is None, as
# it is in any bucket without versioning. UpdateVersion declares `version: str | None`, and its documentation says to keep both fields.
# So fedcore/runs/object_storage/bucket.py passes only the ETag.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check obstore==0.12.1
venv/bin/python - <<'END'
import obstore
from obstore.store import MemoryStore

store = MemoryStore()
result = obstore.put(store, "key", b"first")
try:
    obstore.put(store, "key", b"second", mode=result)
except TypeError as error:
    print(f"mode={result}: TypeError: {error}")
else:
    raise SystemExit("the result is accepted")
obstore.put(store, "key", b"second", mode={"e_tag": result["e_tag"]})
print("the ETag alone is accepted")
END
