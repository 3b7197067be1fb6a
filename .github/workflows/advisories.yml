name: Advisories

# An advisory can be published at any time. The daily run reports it, so that it fails only those pull requests that
# change the dependencies or this check. Do not make this a required check: the others would wait for it forever.
on:
  pull_request:
    paths:
      - Cargo.lock
      - deny.toml
      - .github/workflows/advisories.yml
      - tests/services/src/install/cargo_tools.rs
  push:
    branches: [main]
    paths:
      - Cargo.lock
      - deny.toml
      - .github/workflows/advisories.yml
      - tests/services/src/install/cargo_tools.rs
  schedule:
    - cron: "43 4 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Install the pinned cargo-deny
        run: |
          version=$(sed -n 's/.*("deny", "\([0-9.]*\)").*/\1/p' tests/services/src/install/cargo_tools.rs)
          micromamba create --yes --override-channels --channel conda-forge --prefix "$RUNNER_TEMP/deny" \
            "cargo-deny=${version:?cargo_tools.rs pins no version of cargo-deny}"
          echo "$RUNNER_TEMP/deny/bin" >> "$GITHUB_PATH"
      - run: cargo deny --locked check advisories
