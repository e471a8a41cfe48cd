"""Validate updates while they arrive, and compute their exact weighted mean or sum.

The mean is bit-identical regardless of arrival order, because ``samples * value`` is summed exactly
and rounded only after the division. The code is pure: it reads files through callables, and the
caller provides the threads.

`tensors` reads and validates safetensors files, `codecs` compresses updates, and `clipping` limits
their norm.

Read `interface` and `rule` first, which the coordinator uses, and then `exact_mean`. It computes in
these units:

- block: 64 consecutive values of one tensor, whose sums share a unit (`dtypes`)
- plane: additional 64-bit integers for the blocks whose sums need more bits (`exact_sum`)
- part: consecutive values of one tensor, up to 262,144, that are computed at once
- stripe: consecutive parts of up to 1 MiB together: what a lane passes to the caller at once
  (`exact_mean`)
- lane: memory for one of several threads that compute at the same time

Between two passes over the model, its sums are in an `ArrayStore`, whose memory is fixed.
"""
