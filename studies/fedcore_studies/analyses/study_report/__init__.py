"""The study report: one document over several jobs. See docs/guides/study-report.md.

`results` shows the result of any analysis, `jobs` reads the runs, and `page` puts them together.
`cohorts` and `comparison` relate the analyses to each other. The sentences are in ``templates``.
"""
