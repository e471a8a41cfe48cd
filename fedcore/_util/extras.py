"""Advice for installing optional dependencies."""

EXTRAS = {
    "mlflow": "mlflow-skinny",
    "onnx": "onnx",
    "privacy": "dp-accounting scipy",
    "report": "matplotlib",
    "s3": "botocore obstore",
    "tables": "formulaic matplotlib polars scipy",
    "tensorboard": "tensorboardx",
}
"""The packages of each extra in pyproject.toml."""


def install_hint(extra: str) -> str:
    """Return how to install an extra.

    It names the packages, which works whether FedCore came from a checkout or from a wheel.
    """
    return f"run `pip install {EXTRAS[extra]}`"
