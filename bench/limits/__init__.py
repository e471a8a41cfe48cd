"""What it costs to refuse an input that exceeds a limit."""
