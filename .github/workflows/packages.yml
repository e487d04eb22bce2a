name: Packages

on:
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends buildah podman runc
      - run: make dist
      # The containers need root.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" CI=true make check-dist
      - name: Save the image and the chart
        run: |
          sudo env "PATH=$PATH" "HOME=$HOME" gateway-plugin/deploy/dist/export.sh
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          if-no-files-found: error
          path: |
            target/dist/*.tar.gz
            target/dist/*.whl
            target/dist/*.oci.tar
            ${{ matrix.runner == 'ubuntu-24.04' && 'target/dist/*.tgz' || '' }}
