"""The study report: one document over several jobs. See docs/guides/study-report.md.

`jobs` reads the runs, `methods` says what they did, `tripod` is the checklist, and `page` puts them
together.
"""
