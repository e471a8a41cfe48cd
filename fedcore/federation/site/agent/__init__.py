"""The decisions of ``fedcore site run``, as a pure function without I/O or clock.

- `reconcile`: the order of the steps; start here
- `observation`, `plan`: what goes in, and what comes out
- `lifecycle`: jobs appear, end, and are continued
- `verdict`: whether a job may run, from the policy to its trial
- `consent`: what the site's people have agreed to

`fedcore.federation.site.runner` observes, and carries out the plan.
"""
