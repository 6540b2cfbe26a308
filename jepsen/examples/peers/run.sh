# Compares Understudy with Redis and etcd on this machine. `make bench-peers` calls this script.
#   bash jepsen/examples/peers/run.sh [FLAGS of the program, such as --rows 1,4 --json, or at-rest, or growth]
# Redis and etcd are taken from PATH, or else installed from Debian or Ubuntu packages, whose services are then disabled. Everything is
# built in release mode. The data directories are below the target directory, so that they are on a disk.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

have() { command -v "$1" >/dev/null 2>&1; }

install_packages() {
    have redis-server && have etcd && return 0
    if ! have apt-get; then
        echo "bench-peers: install Redis and etcd, so that redis-server and etcd are in PATH" >&2
        exit 2
    fi
    local as_root=() missing
    if ((EUID != 0)); then
        as_root=(sudo)
        if ! have sudo || { ! sudo -n true 2>/dev/null && [[ ! -t 0 ]]; }; then
            echo "bench-peers: packages are missing and only root may install them; run:" >&2
            echo "    sudo apt-get update && sudo apt-get install -y --no-install-recommends $(missing_packages)" >&2
            exit 2
        fi
    fi
    "${as_root[@]}" apt-get update -q
    read -ra missing <<<"$(missing_packages)"
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${missing[@]}"
    stop_services "${missing[@]}"
}

# Older distributions ship the etcd server in the package etcd.
missing_packages() {
    local missing=() known
    have redis-server || missing+=(redis-server)
    if ! have etcd; then
        known=$(apt-cache search --names-only '^etcd(-server)?$' | cut -d ' ' -f 1)
        if [[ $known == etcd ]]; then missing+=(etcd); else missing+=(etcd-server); fi
    fi
    echo "${missing[*]}"
}

# Each package enables a service, which would compete with the benchmark and would start again at every boot.
stop_services() { # PACKAGES that were just installed
    [[ -d /run/systemd/system ]] || return 0
    local package
    for package in "$@"; do
        "${as_root[@]}" systemctl disable --now "${package/etcd-server/etcd}"
    done
}

# `growth` measures only Understudy.
[[ ${1:-} == growth ]] || install_packages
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
