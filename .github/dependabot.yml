# Only the workflows' actions. Python packages are pinned by `make lock`, which workflows/dependencies.yml runs.
version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
