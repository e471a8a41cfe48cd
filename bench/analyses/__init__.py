"""The speed and accuracy of the built-in analyses of tables."""
