"""Random parameters, spelled as people write them in a job file."""

from dataclasses import dataclass, make_dataclass
from random import Random

_NUMBERS = (
    "1e-3 1E3 1.0 1 0.10 .5 5. +1 -0.0 1e20 1e21 1.5e300 5e-324 0.1 123456789012345678 "
    "9007199254740993 010 0x1F 0o17 0b11 1_000 1_0.5 09 99999999999999999999 .inf"
)
_BY_TYPE = {
    float: _NUMBERS,
    int: "0 7 -3 +4 1e3 2.0 010 0x1F 1_000 123456789012345678 9223372036854775808",
    bool: "true false True FALSE tRUE yes no on Off y N",
    str: 'adam no y 010 1.10 1e-3 true 1:30 2027-01-05 _1 1e e3 0x "no" "010" "1.10" \'[a]\' "ü"',
}
_JOB = """apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {{name: job-{seed}}}
spec:
  rounds: 1
  workers: {{replicas: 1}}
  task:
    entrypoint: task:task
    parameters:
{parameters}
"""


@dataclass
class Spelled:
    """A job file, and the dataclass that its task would declare."""

    text: str
    declaration: type


def draw(seed):
    random = Random(seed)
    fields, lines = [], []
    for name in random.sample(["a", "b", "lr", "width", "depth", "c", "d", "e", "n"], 2):
        kind = random.choice(list(_BY_TYPE))
        spellings = _BY_TYPE[kind].split()
        value = random.choice(spellings)
        if random.random() < 0.25:
            kind = list[kind]
            value = f"[{', '.join(random.choices(spellings, k=random.randrange(3)))}]"
        fields.append((name, kind))
        lines.append(f"      {name}: {value}")
    text = _JOB.format(seed=seed, parameters="\n".join(lines))
    return Spelled(text, make_dataclass("Settings", fields))
