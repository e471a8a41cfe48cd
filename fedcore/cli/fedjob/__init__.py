"""The kubectl plugin: the entry points of ``kubectl fedjob`` and of its completion."""
