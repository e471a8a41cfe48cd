"""Notice scripts that would run without an error, and yet give a wrong result."""
