"""The site console: web pages on which a data steward decides on jobs, and reads what has left the
site.

See docs/guides/approve.md.

It shares nothing with the runner but files, and decides only through
`fedcore_studies.federation.site.steward`, as the commands do.
"""
