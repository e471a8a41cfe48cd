"""The coordinator's routes for `fedcore.http_server`: XML-RPC calls and transfers, with their
limits, and its TLS certificate.

They know nothing about rounds. Read `application`, their interface to the rest of the coordinator,
and then `xmlrpc` and `transfers`.
"""
