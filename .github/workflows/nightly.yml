name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"  # Not on the hour, when scheduled runs are delayed most.
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}

jobs:
  test:
    name: ${{ matrix.target }} ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [test-long]
        part:  # A test compares this list with tests/tiers.py.
          - core
          - histories
          - sdk
          - programs
          - once
          - crashes
          - sagas
          - simulation
          - starts
          - system
          - faults
          - upgrades
          - rollbacks
          - signatures
          - effects
          - network
          - shop
          - blobs
          - benchmarks
          - languages
          - kafka
          - queue
          - keycloak
          - drill
          - kubernetes
          - runbook
          - troubles
          - image
          - windows
        include:
          - target: oldest
          - target: test-oldest
            part: all
          - target: newest-frameworks
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # The upgrade tests run earlier releases from the history.
          persist-credentials: false
      - uses: ./.github/actions/toolchains
        with:
          long: ${{ matrix.target == 'test-long' }}
      - name: Install the distribution's programs, which `make tools` can't do without root
        run: sudo env "PATH=$PATH" python -B -m tests.toolbox install --debian --long
      - run: make ${{ matrix.target == 'test-long' && 'tools-long' || 'tools' }} </dev/null
      - name: Allow user namespaces, in which the tests of deploy/ run their pods
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      # With CI=true, which the runner sets, a test that is skipped for a missing tool fails.
      - run: make ${{ matrix.target }} PART="${{ matrix.part }}" </dev/null
