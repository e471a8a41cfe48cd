"""The logic of a job: rounds, membership, quorum and workload.

The engine is a state machine without I/O, clock or randomness. It takes an input and the current
time, and returns effects that `fedcore.coordinator` carries out, so a whole job can be tested in
one process.

Read `inputs_and_effects` for the inputs and effects, `state` for the stages of a job, and then
`engine`. Optional behavior plugs in through `feature`, `round_protocol` and `exchange`.

Three terms recur. An *order* is the message that tells a worker what to do next, and a *report* is
the worker's answer. The *base* of a round is the global model that its workers start from.
"""
