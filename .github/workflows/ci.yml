name: ci

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    container:
      # `.ci/run` installs packages of Debian 12, and `cost` has counts for this compiler.
      image: rust:1.100-bookworm
      # The tests use io_uring, mount file systems, and start hosts in namespaces. They can limit the writes of
      # a control group only in the host's hierarchy.
      options: --privileged --init --cgroupns=host
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      - name: Free disk space, of which runners promise only 14 GB
        run: find /unused -mindepth 2 -delete
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The ledger names earlier commits.
          fetch-depth: 0
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - name: Install what the profile-guided wheels and the tests of MongoDB need
        if: github.event_name == 'schedule'
        run: |
          rustup component add llvm-tools
          curl --fail --silent --show-error --location --output /usr/local/bin/micromamba \
            https://github.com/mamba-org/micromamba-releases/releases/latest/download/micromamba-linux-64
          chmod +x /usr/local/bin/micromamba
      - run: .ci/run ${{ github.event_name == 'schedule' && '--due' || '' }}
