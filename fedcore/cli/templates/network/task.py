"""A neural network on the sites' tables that keeps its preprocessing, for `fedcore predict` and
`fedcore export`.
"""

from fedcore.analyses.network import TableNetwork


def task(context):
    return TableNetwork(
        context,
        target="readmitted",
        classes=["no", "yes"],
        # A typical value and a scale for each number. `fedcore stats` shows the means and standard
        # deviations.
        numbers={"age": (65, 15), "creatinine": (1, 0.5), "stays": (1, 1)},
        categories={
            "ward": ["cardiology", "geriatrics", "medicine", "oncology", "surgery"],
            "smoker": ["no", "yes"],
        },
        hidden=[16],
    )
