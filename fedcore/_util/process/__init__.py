"""Infrastructure that every FedCore process shares.

`options` reads a process's flags and environment variables, `log` writes its log, and `metrics`
defines its Prometheus metrics. `launcher` starts child processes, and `frames` exchanges messages
with one.
"""
