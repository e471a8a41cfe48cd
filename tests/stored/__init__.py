"""What earlier commits have stored must open whole, and what we store must not change unnoticed."""
