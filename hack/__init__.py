"""Tools for the project's developers: the demo on a throwaway cluster, and the release."""
