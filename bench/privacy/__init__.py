"""What differential privacy and secure aggregation cost, and what they protect."""
