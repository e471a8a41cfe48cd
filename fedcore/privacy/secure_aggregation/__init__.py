"""Secure aggregation: the coordinator learns the sum of the updates but no individual update.

Each worker masks its update, encoded as integers (`encoding`), with one pairwise mask per other
member, which cancel in the sum, and with a self-mask. The remaining masks are removed with
secret-shared keys, so members may drop out at any time.

====== ========================================================== =============================
step   a member                                                   the coordinator
====== ========================================================== =============================
offer  generates fresh keys and signs them                        lists them: the cohort
share  checks the list, and encrypts a share of its secrets for   forwards the encrypted shares
       each member
upload adds its masks to its update                               sums the masked updates
agree  signs the list of included members, at most one per round  collects signatures
open   checks the signatures, and reveals the shares that the     unmasks the sum
       list allows
====== ========================================================== =============================

If no member has dropped out, "agree" and "open" are one step.

With more than 32 workers, this runs separately in each group (`fedcore.protocol.groups`). Loss and
metrics are aggregated in the "share" step (`metrics`).

Read `member` first, which has a worker's steps and checks, and then `secure_sum`, the coordinator's
side of the same steps. `client` plugs them into the worker, and `rounds` and `exchange` into the
engine.

This implementation has not been audited by a cryptographer.

References
----------
Bonawitz et al., Practical Secure Aggregation for Privacy-Preserving Machine Learning, CCS 2017: the
protocol, including double masking and the signatures that defend against a malicious coordinator.
"""
