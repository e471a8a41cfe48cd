#!/bin/sh
# flax 0.12.8 on jax 0.10.2 (Python), seen on 2026-12-31: nnx.state(model) holds the model's own variables, so a state taken before training changes
# with the model, also under nnx.jit. After a step that moves a weight from 0 to -1, the kept state says -1: the difference from it is 0, and
# nnx.update with it restores nothing, without an error. The guess was that a state is a snapshot, since JAX's arrays cannot change.
# nnx.to_pure_dict, nnx.clone or a jax.tree.map over the state, before training, keeps the 0.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
environment/bin/uv pip install --quiet --python environment/bin/python flax==0.12.8 jax==0.10.2 optax==0.2.9 numpy==2.4.6
cat > keep.py <<'PY'
import jax
import optax
from flax import nnx

@nnx.jit
def step(model, optimizer):
    optimizer.update(model, nnx.grad(lambda layer: layer(jax.numpy.ones(1)).sum())(model))

ways = {"state": lambda state: state, "to_pure_dict": nnx.to_pure_dict, "clone": nnx.clone, "tree.map": lambda state: jax.tree.map(lambda leaf: leaf, state)}
for name, keep in ways.items():
    model = nnx.Linear(1, 1, rngs=nnx.Rngs(0))
    kept = keep(nnx.state(model, nnx.Param))
    step(model, nnx.Optimizer(model, optax.sgd(1.0), wrt=nnx.Param))
    trained, before = model.bias[0].item(), kept["bias"][0].item()
    nnx.update(model, kept)
    print(f"{name}: trained {trained}, kept {before}, restored {model.bias[0].item()}")
PY
JAX_PLATFORMS=cpu environment/bin/python keep.py | tee seen
cat > expected <<'TEXT'
state: trained -1.0, kept -1.0, restored -1.0
to_pure_dict: trained -1.0, kept 0.0, restored 0.0
clone: trained -1.0, kept 0.0, restored 0.0
tree.map: trained -1.0, kept 0.0, restored 0.0
TEXT
diff expected seen
