#!/bin/sh
# PyTorch 2.15.0 on a CPU, seen on 2027-01-04: a step of AdamW with foreach=True changes a parameter that FSDP2 has sharded, but does not raise the
# version counter of the parameter or of its local shard. It does so for a plain parameter, and for a sharded one with foreach=False. The guess was
# that the counter shows each of these steps. So it can't tell whether a sharded model has been trained since it was loaded.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat > step.py <<'PY'
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
mesh = init_device_mesh("cpu", (1,))


def count_step(is_sharded, foreach):
    layer = torch.nn.Linear(4, 4)
    if is_sharded:
        fully_shard(layer, mesh=mesh)
    weight = layer.weight
    local = weight._local_tensor if is_sharded else weight
    optimizer = torch.optim.AdamW(layer.parameters(), foreach=foreach)
    layer(torch.ones(2, 4)).sum().backward()
    values, versions = local.detach().clone(), (weight._version, local._version)
    optimizer.step()
    assert not torch.equal(values, local)
    rises = (weight._version - versions[0], local._version - versions[1])
    print(torch.__version__, f"{is_sharded=} {foreach=}: the counters rose by {rises}")
    return max(rises)


assert count_step(is_sharded=False, foreach=True) > 0
assert count_step(is_sharded=True, foreach=False) > 0
assert count_step(is_sharded=True, foreach=True) == 0
dist.destroy_process_group()
PY
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
environment/bin/uv pip install --quiet --python environment/bin/python numpy==2.4.6 torch==2.15.0
environment/bin/python step.py
