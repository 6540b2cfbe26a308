# Compares Understudy with Redis, etcd and PostgreSQL on this machine. `make bench-peers` calls this script.
#   bash jepsen/examples/peers/run.sh [FLAGS of the program, such as --rows 1,4 --json, or at-rest, or growth]
# install.sh provides Redis and PostgreSQL. etcd is taken from PATH, or else installed from a Debian or Ubuntu package, whose service is then
# disabled. The data directories are below the target directory, so that they are on a disk.
# Everything is built in release mode. With PEERS_DRIVER=PROGRAM and --binary nothing is built: PROGRAM is a build of the example `peers`,
# such as target/ci/examples/peers from `bash .ci/parts build_peers`.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
subcommand=()
if [[ ${1:-} == at-rest || ${1:-} == growth ]]; then
    subcommand=("$1")
    shift
fi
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

# `growth` measures only Understudy, and `at-rest` does not measure PostgreSQL.
if [[ ${subcommand[*]} != growth ]]; then
    has_flag --etcd || bash .ci/install-servers etcd
    provide --redis redis-server
    [[ ${subcommand[*]} == at-rest ]] || provide --postgres postgres
fi
has_flag --data-dir || flags+=(--data-dir "$target/peers")
if [[ -z ${PEERS_DRIVER:-} ]]; then
    # One cargo call builds all programs, so that shared dependencies are compiled once.
    build=(--package understudy-jepsen --features understudy-jepsen/minimal-server --example peers --example minimal_server)
    has_flag --binary || build+=(--package understudy-node --bin understudy)
    cargo build --release --locked "${build[@]}"
fi
exec "${PEERS_DRIVER:-$target/release/examples/peers}" "${subcommand[@]}" "${flags[@]}"
