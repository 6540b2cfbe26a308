#!/usr/bin/env bash
# Patroni with two PostgreSQL servers on Understudy, and three failures: README.md says what is shown.
#   bash client/examples/patroni/run.sh [PROGRAM]
# PROGRAM is `understudy`: by default the release that `make build` made, or the one in PATH.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
refuse() {
    echo "patroni: $1" >&2
    exit 2
}

(($# <= 1)) || refuse "the only argument is the program understudy"
built=${CARGO_TARGET_DIR:-$here/../../../target}/release/understudy
[[ -x $built ]] || built=understudy
understudy=$(command -v "${1:-$built}") || refuse "there is no program ${1:-understudy}: run 'make build', or name it"

# Debian keeps the servers' programs out of PATH.
initdb=$(command -v initdb || printf '%s\n' /usr/lib/postgresql/*/bin/initdb | sort -V | tail -n 1)
[[ -x $initdb ]] || refuse "PostgreSQL is missing: install the package postgresql"

folder=$(mktemp -d -t understudy-patroni-XXXXXX)
trap 'rm -rf "$folder/venv"; rmdir --ignore-fail-on-non-empty "$folder"' EXIT
# PostgreSQL does not run as root. Then Patroni runs as the user nobody, which needs access to the directory and to Python.
chmod 755 "$folder"
python=/usr/bin/python3
[[ -x $python ]] || python=python3
echo "installing Patroni in $folder" >&2
(
    umask 022
    "$python" -m venv "$folder/venv" || refuse "Python has no venv: install the package python3-venv"
    "$folder/venv/bin/pip" install --quiet --disable-pip-version-check --requirement "$here/requirements.txt"
)
"$folder/venv/bin/python" -B "$here/failures.py" "$understudy" "$(dirname "$(realpath "$initdb")")" "$folder/run"
