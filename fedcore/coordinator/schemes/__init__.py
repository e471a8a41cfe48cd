"""How the updates of a job are added up: plain, masked or noisy.

A job has one scheme, which `fedcore.coordinator.assembly.choose_scheme` selects. Read `scheme`
first, which is all that the rest of the coordinator knows.
"""
