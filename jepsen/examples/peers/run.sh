# Builds and starts the benchmark runner, with the other systems that its rows need. `make bench-peers` calls this script.
#   bash jepsen/examples/peers/run.sh [FLAGS of the program, such as --rows 1,4 --json]
# install.sh provides Redis and PostgreSQL. etcd is taken from PATH, or else installed from a Debian or Ubuntu package, whose service is then
# disabled. The data directories are below the target directory, so that they are on a disk.
# Everything is built in release mode. With PEERS_DRIVER=PROGRAM and --binary nothing is built: PROGRAM is a build of the example `peers`,
# such as target/ci/examples/peers from `bash .ci/parts build_peers`.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
flags=("$@")

has_flag() { # FLAG
    [[ " ${flags[*]} " == *" $1"[\ =]* ]]
}

provide() { # FLAG SERVER
    local program
    has_flag "$1" && return
    program=$(bash jepsen/examples/peers/install.sh "$2")
    flags+=("$1" "$program")
}

has_flag --data-dir || flags+=(--data-dir "$target/peers")
if [[ -z ${PEERS_DRIVER:-} ]]; then
    # One cargo call builds all programs, so that shared dependencies are compiled once.
    build=(--package understudy-jepsen --features understudy-jepsen/minimal-server --example peers --example minimal_server)
    has_flag --binary || build+=(--package understudy-node --bin understudy)
    cargo build --release --locked "${build[@]}"
fi
driver=${PEERS_DRIVER:-$target/release/examples/peers}
peers=$("$driver" --list-peers "${flags[@]}")
while read -r peer; do
    case $peer in
    etcd) has_flag --etcd || bash .ci/install-servers etcd ;;
    redis) provide --redis redis-server ;;
    postgres) provide --postgres postgres ;;
    esac </dev/null
done <<<"$peers"
exec "$driver" "${flags[@]}"
