"""Run jobs from Python: a notebook, a script or a program. `fedcore` exports the public names.

Read `runs` first. Workers are separate processes, so `task_module` writes a task that was defined
in a notebook to a module that they can import, and `submission` makes a project of it.
"""
