"""What runs in the script's process.

`main` starts the script. Its calls, such as `epochs` and `sync`, lead to the `loop`, which reaches
the model only through an adapter (`model`), and everything else through the client `state`.
"""
