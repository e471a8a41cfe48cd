"""The reference model of a job, and random jobs that compare the product with it.

See CONTRIBUTING.md.
"""
