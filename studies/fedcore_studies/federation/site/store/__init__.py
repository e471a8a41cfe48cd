"""A site's consent, and what has been used of it, in one SQLite file.

- `site_store`: what the agent and the steward read and write; start here
- `database`: the file, its tables and its transactions
- `job_rows`: how jobs share their offers and codebooks

Every write gets the next number of one sequence. These numbers order all events, so the clock may
be wrong. They are also written outside the file, which reveals a file that is older than it should
be. Privacy ledgers and the audit log are separate files, because workers write them.
"""
