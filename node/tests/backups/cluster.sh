# Shared by the scripts in this directory: a temporary directory, and clusters of one node on loopback.
set -euo pipefail
program=$(realpath "$1")
root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../..")
work=$(mktemp -d)
servers=()
unset "${!UNDERSTUDY_@}"
export NO_PROXY=127.0.0.1
cd "$work"

stop_servers() {
    ((${#servers[@]} == 0)) || kill -9 "${servers[@]}"
    wait 2>/dev/null
    servers=()
}
trap 'stop_servers || true; cd /; rm -rf "$work"' EXIT

fail() {
    echo "failed: $*" >&2
    exit 1
}

understudy() { timeout -k 5 900 "$program" "$@"; }

soon() { # COMMAND...
    local end=$((SECONDS + 60))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || fail "no success within a minute: $*"
        sleep 0.2
    done
}

# Starts an empty cluster on the 20 ports from PORT on, and directs the following commands to it.
start_cluster() { # PORT
    "$program" manager --id 1 --data-dir "manager-$1" --port-base "$1" --initial-managers "1@127.0.0.1:$(($1 + 1))" 2>"manager-$1.log" &
    servers+=($!)
    "$program" node --name node --data-dir "node-$1" --port-base $(($1 + 10)) --managers "127.0.0.1:$(($1 + 1))" 2>"node-$1.log" &
    servers+=($!)
    export UNDERSTUDY_ENDPOINTS=http://127.0.0.1:$1
    soon curl -fsS -m 2 "127.0.0.1:$(($1 + 12))/readyz"
}

create_bank() {
    soon understudy namespace create bank --shards 2 --copies 1 --mode in_sync --min-in-sync 1 --transactions
    soon understudy count -n bank
}
