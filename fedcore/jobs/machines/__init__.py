"""Jobs on plain machines: ``fedcore coordinator PROJECT`` on one, ``fedcore worker`` on the others.

The coordinator is a local run without workers of its own. `join` has the string with which a
worker joins it, `credentials` what the coordinator keeps, and `worker` starts a worker.
"""
