"""A neural network with one hidden layer that predicts heart disease. The sites need no PyTorch."""

import polars as pl

from fedcore.analyses.network import TableNetwork


def task(context):
    return TableNetwork(
        context,
        target=(pl.col("num") > 0).alias("disease"),
        classes=[False, True],
        # A typical value and a scale.
        numbers={"age": (53, 9), "thalach": (140, 25), "oldpeak": (1, 1)},
        categories={"sex": [0, 1], "cp": [1, 2, 3, 4], "exang": [0, 1]},
        hidden=[16],
    )
