"""Table 1 of a paper: ``task.analysis: statistics`` (docs/guides/statistics.md).

- `analysis`: the parameters, and what the sites are asked
- `summary`: the cells of the table, and what a site contributes to them
- `suppression`: which counts and means are withheld
- `pooled`: applies the same rules to exact totals, for pooled thresholds
- `clusters`: what a site tells about a distribution, without anyone's own value
- `quartiles`: estimates them from the clusters, and withholds the uncertain ones
- `printing`: the tables of the result
- `differences`: standardized mean differences
- `local`: describes tables on this machine, for ``fedcore stats``
"""
