"""Authentication of workers, sites and coordinators.

Read `tokens` first: it is how a coordinator recognizes the workers that it was started with. Sites
belong to other organizations, and use the key pairs in `keys` instead. `certificates` creates and
checks TLS certificates.
"""
