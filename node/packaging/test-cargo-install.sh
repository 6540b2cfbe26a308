#!/usr/bin/env bash
# Installs the program into a temporary directory with `cargo install --git`, and runs the README's transfer on it. cargo clones
# the current commit, so uncommitted changes are not tested.
#   bash node/packaging/test-cargo-install.sh [ARGUMENT...]
# The arguments go to `cargo install`. `--profile ci` selects the development build. `--target-dir DIR`, like CARGO_TARGET_DIR,
# reuses compiled dependencies, but replaces the program `understudy` of the same profile in that directory.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# `cargo install --git` ignores the checkout's .cargo/config.toml, which selects the compiler that caches RocksDB.
# Set HOST_CXX=c++ to compile RocksDB file by file, as a user's installation does.
export HOST_CXX=${HOST_CXX:-$root/.ci/rocksdb-cxx}
PATH=$PATH:$work/bin cargo install --locked --git "file://$root" --root "$work" understudy-node "$@"
bash "$root/node/packaging/test-transfer.sh" "$work/bin/understudy"
