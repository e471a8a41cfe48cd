"""``helm test``. `checks` runs the checks of the other modules in order.

Every problem names the value of the chart that fixes it.
"""
