"""`TorchTask` and `PrivateTorchTask`, which turn a PyTorch module into a task.

Users import them from `fedcore.tasks`.

Read `task` first. `data` loads its batches, `devices` moves them, `state` converts between weights
and modules, `sharing` decides which tensors are sent, `shards` reads those of FSDP2, `precision`
keeps float32 master weights, `optimizer_state` carries an optimizer from round to round, and
`metrics` evaluates. `private_task` trains with DP-SGD, using
`private_gradients`, `ghost_clipping`, `indexing` and `change_check`.
"""
