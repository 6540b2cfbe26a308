#!/usr/bin/env bash
# Runs the README's transfer on an installed program, in a temporary directory. The transfer is sent to two nodes under one
# idempotency key, and the money must move once.
#   bash node/packaging/test-transfer.sh PROGRAM
set -euo pipefail

fail() {
    echo "test-transfer.sh: $*" >&2
    exit 1
}

[[ $# == 1 && -f $1 && -x $1 ]] || fail "usage: bash node/packaging/test-transfer.sh PROGRAM"
program=$(realpath -- "$1")
# The caller's settings must not apply to this cluster.
unset "${!UNDERSTUDY_@}"

url_of() { # NODE
    awk -v node="$1" '$1 == node { print $3; exit }' dev.log
}

# Fails unless the response contains EXPECTED. Whitespace in the response is ignored.
expect() { # EXPECTED NODE PATH [CURL_ARGUMENT...]
    local response
    response=$(curl --silent --show-error --noproxy '*' --max-time 30 --retry 3 -H 'Content-Type: application/json' \
        "$(url_of "$2")/v1/bank/$3" "${@:4}")
    [[ ${response//[[:space:]]/} == *"$1"* ]] || fail "the response of $2 to $3 lacks $1: $response"
}

work=$(mktemp -d)
cd "$work"
timeout -k 5 180 "$program" dev --port-base 0 --data-dir "$work/cluster" >dev.log 2>&1 &
cluster=$!
trap 'kill $cluster 2>/dev/null || true; wait; rm -rf "$work"' EXIT
until grep -qs '^ready' dev.log; do
    kill -0 $cluster 2>/dev/null || fail "$program did not start a cluster: $(cat dev.log)"
    sleep 0.2
done

"$program" namespace create bank --mode in_sync --transactions --endpoints "$(url_of node-1)" >/dev/null
expect '{"counter":500}' node-1 transactions -H 'Idempotency-Key: deposit' --data '{"ops": [{"op": "add", "key": "alice", "delta": 500}]}'

transfer='{"conditions": [{"if": "at_least", "key": "alice", "bound": 100}],
           "ops": [{"op": "add", "key": "alice", "delta": -100}, {"op": "add", "key": "bob", "delta": 100}]}'
expect '[{"counter":400},{"counter":100}]' node-1 transactions -H 'Idempotency-Key: rent-may' --data "$transfer"
expect '"duplicate":true' node-2 transactions -H 'Idempotency-Key: rent-may' --data "$transfer"
expect '{"counter":400}' node-3 objects/alice
expect '{"counter":100}' node-3 objects/bob
echo "a transfer that is sent twice moves the money once"
