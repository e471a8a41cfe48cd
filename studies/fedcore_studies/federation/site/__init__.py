"""Sites: organizations that approve a job, run its workers on their own data, and limit what those
reveal.

See docs/guides/federation.md.

Read `runner` first: it polls for offers of jobs, and starts workers for those that the site's
`policy` allows.
"""
