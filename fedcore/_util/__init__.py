"""Helpers that know nothing about federated learning: `files`, `process` and `text`."""
