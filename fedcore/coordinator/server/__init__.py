"""The coordinator's routes for `fedcore.http_server`, with their limits and its TLS certificate.

They know nothing about rounds. Read `application`, their interface to the rest of the coordinator,
and then `xmlrpc` for calls and `transfers` for weights.
"""
