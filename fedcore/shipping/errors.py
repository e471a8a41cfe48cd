"""Errors of shipping a project: `InstallError` is a `ProjectError`."""


class ProjectError(Exception):
    """The project cannot be shipped, or cannot run in this pod. Trying again does not help."""


class InstallError(ProjectError):
    """pip could not install the requirements.

    This may be temporary, because the index may be down.
    """
