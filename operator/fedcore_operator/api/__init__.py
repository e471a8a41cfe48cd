"""Definitions that the operator's other packages share: names, settings, and the FederatedJob with
its conditions.

Read `job` first, which parses a FederatedJob.
"""
