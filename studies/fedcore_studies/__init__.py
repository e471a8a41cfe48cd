"""FedCore's studies: hubs, sites that approve each job, and analyses of their tables.

The public API consists of the names in ``__all__`` of this package and of the modules below.
Everything else is private, and may change without notice.

- `fedcore_studies.analyses`: read a site's table
- `fedcore_studies.analyses.boosting`: gradient-boosted trees
- `fedcore_studies.analyses.network`: a neural network on tables
- `fedcore_studies.analyses.prediction`: apply a finished model to a table

- `Study`: analyzes the tables of several sites as one, from a notebook
"""

__all__ = ["Study"]

TYPE_CHECKING = False  # importing typing for this would take a few milliseconds
if TYPE_CHECKING:
    from fedcore_studies.jobs.study.session import Study
else:

    def __getattr__(name: str) -> object:
        """Import the API lazily, because workers and commands need none of it."""
        if name != "Study":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from fedcore_studies.jobs.study.session import Study

        return Study
