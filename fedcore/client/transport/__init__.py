"""The HTTP client with which a worker or site talks to a coordinator or hub, with TLS and proxies.

Read `http` first. It tries each request once; retries are the job of `fedcore.worker.retries`.
"""
