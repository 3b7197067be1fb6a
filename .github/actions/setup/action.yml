name: Set up
description: Installs Rust and the tools with which the tests download their servers
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        rustup toolchain install 1.100.1 --profile minimal --component clippy,rustfmt
        rustup default 1.100.1
    - uses: actions/setup-python@v7
      with:
        python-version: "3.15"
    - uses: actions/setup-node@v7
      with:
        node-version: 26
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: 25
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    # Only Debian 12 packages the oldest supported NATS.
    - if: runner.os == 'Linux'
      shell: bash
      run: |
        go install github.com/nats-io/nats-server/v2@v2.9.25
        echo "$(go env GOPATH)/bin" >> "$GITHUB_PATH"
