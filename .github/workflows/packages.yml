# Builds the packages of a tag such as v0.4.0, and attaches them to the run. Nothing is published to a registry.
name: Packages

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The Debian package and the server's wheel and tarball need a system at least as new as this one.
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - name: Install the tools
        run: |
          bash .ci/setup build
          apt-get update -q
          apt-get install -y --no-install-recommends python3-venv
          rustup component add llvm-tools
          cargo install cargo-deb --locked
          mkdir -p target/dist
      - name: Build the crates
        run: |
          cargo package --workspace --locked
          cp target/package/*.crate target/dist/
      - name: Build and test the Debian package
        run: |
          bash node/packaging/deb.sh --output target/dist/
          bash node/packaging/test-deb.sh "$PWD"/target/dist/*.deb
      - name: Build and test the packages for pip and npm
        run: UNDERSTUDY_BINARY=target/release/understudy bash node/packaging/pip-npm.sh target/dist
      - name: Check that every package has the tag's version
        if: github.ref_type == 'tag'
        run: |
          for file in target/dist/*; do
            [[ $file == *[-_]"${GITHUB_REF_NAME#v}"[-_.]* ]] || { echo "$file does not match $GITHUB_REF_NAME"; exit 1; }
          done
      - name: Write the checksums
        working-directory: target/dist
        run: sha256sum understudy* >SHA256SUMS
      - uses: actions/upload-artifact@v6
        with:
          name: packages
          path: target/dist/
          if-no-files-found: error
