"""Start, watch and restart child processes, for ``fedcore run`` and ``fedcore site run``.

Read `supervisor` first: it decides what to do, without I/O. `monitor` is the loop that carries out
its decisions. `restart_backoff` has the rules for restarts, which the operator also applies to
pods.
"""
