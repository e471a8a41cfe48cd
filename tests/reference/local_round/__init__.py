"""One model as a `TorchTask`, a script and three trainers, against one plain loop in NumPy."""
