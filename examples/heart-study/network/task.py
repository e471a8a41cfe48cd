"""A neural network with one hidden layer that predicts heart disease. The sites need no PyTorch."""

from fedcore_studies.analyses.network import TableNetwork


def task(context):
    # The codebook in study.yaml has the categories, and the ranges by which numbers are scaled.
    features = ["age", "sex", "painless", "thalach", "exang", "oldpeak"]
    return TableNetwork(context, target="disease", features=features, hidden=[16])
