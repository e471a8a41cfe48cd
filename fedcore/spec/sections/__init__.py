"""The sections of a job's ``spec``, each with its fields and the rules among them.

`fedcore.spec.models` puts them together. Docstrings of models and fields are their documentation in
``kubectl explain`` and docs/reference/job.md, so run ``make crd`` after changing one.
"""
