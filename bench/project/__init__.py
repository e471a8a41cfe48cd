"""Figures about FedCore itself, and the tool that fills in docs/benchmarks.md."""
