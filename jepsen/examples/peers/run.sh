# Compares Understudy with Redis and etcd on this machine. `make bench-peers` calls this script.
#   bash jepsen/examples/peers/run.sh [FLAGS of the program, such as --rows 1,4 --json, or at-rest, or growth]
# Redis and etcd are taken from PATH, or else installed from Debian or Ubuntu packages, whose services are then disabled. Everything is
# built in release mode. The data directories are below the target directory, so that they are on a disk.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

# `growth` measures only Understudy.
[[ ${1:-} == growth ]] || bash .ci/install-servers redis-server etcd
# One cargo call builds all programs, so that shared dependencies are compiled once.
build=(--package understudy-jepsen --features understudy-jepsen/minimal-server --example peers --example minimal_server)
[[ " $*" == *" --binary"* ]] || build+=(--package understudy-node --bin understudy)
cargo build --release --locked "${build[@]}"
data=$target/peers
mkdir -p "$data"
if [[ ${1:-} == at-rest || ${1:-} == growth ]]; then
    set -- "$1" --data-dir "$data" "${@:2}"
else
    set -- --data-dir "$data" "$@"
fi
exec "$target/release/examples/peers" "$@"
