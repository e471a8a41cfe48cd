"""The speed of simulated clients and of sweeps."""
