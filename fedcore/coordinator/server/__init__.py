"""The coordinator's HTTP server: connections, XML-RPC calls, transfers, limits and TLS.

It knows nothing about rounds. Read `application`, its interface to the rest of the coordinator, and then `server`, which routes requests to
`xmlrpc` and `transfers`.
"""
