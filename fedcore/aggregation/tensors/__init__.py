"""Read, write and validate the safetensors files in which models and updates travel and are stored.

Read `safetensors_header` first: its `Layout` describes a file's tensors. Clients hold a whole file
in memory (`weights_file`), while the coordinator streams files (`validation`, `model_file`). This
package opens no files: it reads and writes through callables.
"""
