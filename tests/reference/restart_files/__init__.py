"""Damage each file that is read back after a restart, and see what becomes of the job."""
