#!/usr/bin/env bash
# Builds the server and the libraries as packages for pip and npm, tests them, and prints their paths. See docs/operate/install.md.
#   UNDERSTUDY_BINARY=FILE bash node/packaging/pip-npm.sh [DIR]
# DIR is target/packages by default. If the test passes, the packages replace their earlier builds there, of any version.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)

if (($# > 1)) || [[ ${1:-} == -* || ! -f ${UNDERSTUDY_BINARY:-} || ! -x $UNDERSTUDY_BINARY ]]; then
    echo "usage: UNDERSTUDY_BINARY=FILE bash node/packaging/pip-npm.sh [DIR], where FILE is the program understudy" >&2
    exit 2
fi
for tool in python3 node npm strip; do
    if ! command -v $tool >/dev/null; then
        echo "pip-npm.sh: $tool is not in PATH; see 'Setting up' in docs/internals/contributing.md" >&2
        exit 2
    fi
done
output=$(realpath -m -- "${1:-${CARGO_TARGET_DIR:-$root/target}/packages}")
mkdir -p "$output"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

bash "$root/node/packaging/server.sh" "$UNDERSTUDY_BINARY" "$work"
bash "$root/.ci/python" wheel "$work"
bash "$root/.ci/typescript" pack "$work"
bash "$root/node/packaging/test-pip-npm.sh" "$work"

rm -f "$output"/understudy_{server,client}-*.{whl,tar.gz} "$output"/understudy-{server,client}-*.tgz
for file in "$work"/*; do
    mv "$file" "$output/"
    echo "$output/${file##*/}"
done
