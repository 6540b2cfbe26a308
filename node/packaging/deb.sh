#!/usr/bin/env bash
# Builds the Debian package and prints its path. node/Cargo.toml lists what is in it; manual pages and completions are made here, by the
# program, and forwarding pages by docs/site/moved.py.
# Arguments go to `cargo deb`, such as --output DIR. See docs/operate/install.md.
#   UNDERSTUDY_BINARY=FILE bash node/packaging/deb.sh    packs this program, and builds none
# Otherwise pgo/build.sh builds the program.
set -euo pipefail
program_given=${UNDERSTUDY_BINARY:+$(realpath -e -- "$UNDERSTUDY_BINARY")}
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

if ! cargo deb --version >/dev/null 2>&1; then
    echo "deb.sh: cargo deb is missing; this installs it: cargo install cargo-deb --locked" >&2
    exit 1
fi
target=$(cargo metadata --locked --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
program=$target/release/understudy
[[ -n $program_given ]] || program_given=$(bash node/packaging/pgo/build.sh --or-tuned)
mkdir -p "$target/release"
# What cargo built there has a second name, and must stay what it is.
[[ $program_given -ef $program ]] || cp --remove-destination "$program_given" "$program"
made=$target/release/understudy-made
rm -rf "$made"
"$program" gen man --dir "$made/man"
gzip -9n "$made"/man/*
for shell in bash zsh fish; do
    "$program" completion "$shell" >"$made/completion.$shell"
done
mkdir "$made/moved"
python3 docs/site/moved.py "$made/moved"

cargo deb --package understudy-node --no-build --locked "$@"
