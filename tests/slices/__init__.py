"""Cut the long tests into slices of about ten minutes, for `make test-long`."""
