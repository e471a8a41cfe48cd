"""Images as teams have them. None contains FedCore."""

from tests.cluster.images import CONDA, HAPROXY, PYTHON, TORCH, Base

_LIBRARIES = ("libstdc++6", "ca-certificates")
_OPENBLAS = "libblas=*=*openblas"
_PYTHON_3_13 = f"{CONDA}/lib/python3.13"

CONDA_TORCH = TORCH
"""Python 3.12 and PyTorch 2.13 in conda."""

VENV_WITHOUT_PIP = Base(
    _LIBRARIES,
    ("python=3.13", "pytorch-cpu=2.7", "torchvision", _OPENBLAS),
    commands=(
        f'chroot "$1" {CONDA}/bin/python -m venv --without-pip /opt/venv',
        f'rm -r "$1"{_PYTHON_3_13}/ensurepip "$1"{_PYTHON_3_13}/site-packages/pip*',
        f'chroot "$1" sh -c "ln -s {_PYTHON_3_13}/site-packages/* /opt/venv/lib/*/site-packages"',
    ),
    variables=(
        "PATH=/opt/venv/bin:/usr/bin:/bin",
        "TORCH_HOME=/root/.cache/torch",
    ),
)
"""Python 3.13 and PyTorch 2.7. Its cache is in a folder that only root can use.

The packages are links to conda's, because PyPI's PyTorch has 6 GB.
"""

OLD_PACKAGES = Base(
    _LIBRARIES,
    (
        *("python=3.11", "pytorch-cpu=2.4", "torchvision", "numpy=1.26", _OPENBLAS),
        *("aiohttp<3.13", "cryptography<46", "pydantic<2.12", "rich<14", "typer<0.16"),
        "pyopenssl<25.2",  # requires that old cryptography
    ),
)
"""Python 3.11, PyTorch 2.4, NumPy 1.26, and older packages than FedCore needs."""

ONLY_NUMPY = Base(_LIBRARIES, ("python=3.12", "numpy", _OPENBLAS))
"""The smallest that can train. It is not among `ALL`."""

OLD_PYTHON = Base(_LIBRARIES, ("python=3.10",))
WITHOUT_NUMPY = PYTHON
WITHOUT_PYTHON = HAPROXY

ALL = (CONDA_TORCH, VENV_WITHOUT_PIP, OLD_PACKAGES, OLD_PYTHON, WITHOUT_NUMPY, WITHOUT_PYTHON)
