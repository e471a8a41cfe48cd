"""What a site reveals about its table in a statistics job.

The task itself is `fedcore.analyses.statistics.task`.

- `task`: a site's side of the job
- `strategy`: the server's side
- `schema`: pools the sites' statistics, from which every site gets the same encoding
- `question`: the columns that a job asks for
- `summary`: what a site reveals about them, after the rules of statistical disclosure control
- `sums`: a summary as arrays of a fixed shape, which secure aggregation adds up
"""
