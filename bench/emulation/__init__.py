"""Long links and slow disks for real processes, emulated on one Linux machine as root."""
