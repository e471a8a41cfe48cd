# The hooks call make, so they use the same pinned tools as CI.
default_install_hook_types: [pre-commit, pre-push]
repos:
  - repo: local
    hooks:
      - id: lint
        name: ruff
        entry: make lint
        language: system
        types_or: [python, jupyter, toml]
        pass_filenames: false
      - id: types
        name: mypy and import-linter
        entry: make types imports
        language: system
        types_or: [python, toml]
        pass_filenames: false
        stages: [pre-push]
