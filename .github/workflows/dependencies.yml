# Each week: look for known vulnerabilities in the pinned packages, and propose the newest ones in a pull request.
name: dependencies

on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make audit

  update:
    runs-on: ubuntu-24.04
    permissions:
      actions: write # A push with the workflow's token starts no workflow, so this job starts the tests itself.
      contents: write
      pull-requests: write
    env:
      GH_TOKEN: ${{ github.token }}
      BRANCH: update-dependencies
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make lock
      - name: Open or update the pull request
        run: |
          git diff --quiet && exit 0
          git -c user.name="github-actions[bot]" -c user.email="41898282+github-actions[bot]@users.noreply.github.com" \
            commit --all --message "Update the pinned dependencies" --message "The result of make lock."
          git push --force origin "HEAD:refs/heads/$BRANCH"
          [ -n "$(gh pr list --head "$BRANCH" --json number --jq '.[]')" ] ||
            gh pr create --head "$BRANCH" --title "Update the pinned dependencies" --body "The result of make lock."
          gh workflow run ci.yml --ref "$BRANCH"
