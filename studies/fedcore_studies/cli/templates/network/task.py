"""A neural network on the sites' tables that keeps its preprocessing, for `fedcore predict` and
`fedcore export`.
"""

from fedcore_studies.analyses.network import TableNetwork


def task(context):
    # The codebook in job.yaml has the categories, and the ranges by which numbers are scaled.
    features = ["age", "creatinine", "stays", "ward", "smoker"]
    return TableNetwork(context, target="readmitted", features=features, hidden=[16])
