# The hook uses the tools that requirements-dev.txt pins, so it agrees with CI.
repos:
  - repo: local
    hooks:
      - id: check
        name: format, lint, types and house rules
        entry: scripts/check --static
        language: system
        pass_filenames: false
        always_run: true
