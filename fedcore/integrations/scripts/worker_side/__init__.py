"""What runs in the worker's process: `task` is the script as a task, and starts its processes."""
