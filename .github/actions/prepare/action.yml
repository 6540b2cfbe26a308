name: Prepare
description: Adds Node.js and the caches to a container of the Rust image. .ci/setup installs the other tools.
inputs:
  cache-name:
    description: Separates the caches of the jobs of a matrix.
    default: all
runs:
  using: composite
  steps:
    # Debian 12 has Node.js 18, which is too old for the TypeScript library.
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    # A tag's packages are built without a cache, so that they depend only on the sources.
    - if: github.ref_type != 'tag'
      uses: actions/cache@v5
      with:
        path: |
          ~/.cache/understudy
          /usr/local/cargo/bin/cargo-deb
          /usr/local/cargo/bin/cargo-nextest
          /usr/local/cargo/registry/cache
        key: ${{ github.job }}-${{ inputs.cache-name }}-${{ hashFiles('Cargo.lock', '.ci/*', '**/requirements*.txt') }}
        restore-keys: ${{ github.job }}-${{ inputs.cache-name }}-
    - shell: bash
      run: |
        # The checkout belongs to the runner's user, and the container runs as root.
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
