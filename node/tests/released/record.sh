#!/usr/bin/env bash
# Records what a version stores, for the tests of later versions: data.rs opens it again.
#   bash node/tests/released/record.sh BINARY DIR
# DIR gets clean.tar.gz, three managers and three nodes after a clean stop, and killed.tar.gz, the same after more writes and a
# kill of all six. The ports from 42000 on have to be free.
set -euo pipefail

binary=$(realpath "$1")
mkdir -p "$2"
to=$(realpath "$2")
work=$(mktemp -d)
cluster=
trap 'end -KILL; kill $(jobs -p) 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
export UNDERSTUDY_ENDPOINTS=http://127.0.0.1:42000

understudy() {
    "$binary" "$@"
}

start() {
    "$binary" dev --managers 3 --nodes 3 --port-base 42000 --data-dir data >told 2>&1 &
    cluster=$!
    local since=$SECONDS
    until understudy get empty >/dev/null 2>&1 || (($? == 3)); do
        ((SECONDS < since + 60)) || { cat told >&2; exit 1; }
        sleep 0.2
    done
}

# Ends the cluster and all its processes.
end() { # SIGNAL
    [[ -n $cluster ]] || return 0
    local processes=()
    # They could start each other again.
    [[ $1 != -KILL ]] || mapfile -t processes < <(pgrep -P "$cluster")
    kill "$1" "$cluster" "${processes[@]}" 2>/dev/null || true
    wait "$cluster" 2>/dev/null || true
    cluster=
}

# Everything a store can hold: values of all sizes, components, counters, conditions that failed, deleted objects, in both modes.
# One object expires in 95 years.
fill() {
    understudy namespace create strict --mode in_sync --shards 2
    understudy namespace create notes --shards 1 --forward operation --cut-off merge --pause-expiry true
    understudy naming bind svc/seats http://127.0.0.1:9
    local id number
    id=$(understudy session new):1
    understudy put once first --request-id "$id" --copies 2
    echo "$id" >id
    echo order-17 >key
    understudy add paid 5 --if-at-most 0 --idempotency-key order-17 --copies 2
    understudy put session/1 open --ttl-ms 3000000000000 --copies 2
    understudy put empty '' --copies 2
    for number in $(seq 1 40); do
        understudy put "fruit/$number" "$(printf 'ripe %.0s' $(seq 1 "$number"))" --copies 2
    done
    understudy put fruit/1 changed --copies 2
    understudy put fruit/1 refused --if-absent --copies 2 || true
    understudy delete fruit/2 --copies 2
    understudy txn --copies 2 <<'LINES'
{"if": "absent", "key": "{7}order"}
{"op": "put", "key": "{7}order", "value": "2 apples"}
{"op": "set", "key": "{7}order", "name": "state", "value": "open"}
{"op": "add", "key": "{7}sold", "delta": 2}
{"op": "append", "key": "{7}notes", "value": "first;"}
LINES
    for number in 1 2 3; do
        understudy put -n strict "strict/$number" "s$number"
        understudy put -n notes "n/$number" "v$number" --copies 2
    done
    # A namespace that has changed its mode twice, and one that was restored with more shards.
    understudy namespace alter strict --mode lazy
    understudy namespace alter strict --mode in_sync
    understudy backup create backup
    understudy restore backup --only strict --as split --shards 4
}

# Three writes that a failover cut off: one is taken, one is discarded, and one stays a conflict.
cut_off() {
    understudy namespace create held --shards 1 --cut-off hold
    understudy cluster wait
    understudy cluster transfer 0 --to node-1 -n held
    understudy put before 1 --copies 2 -n held
    local primary others fate
    primary=$(<data/node-1/LOCK)
    others=("$(<data/node-2/LOCK)" "$(<data/node-3/LOCK)")
    kill -STOP "${others[@]}"
    for fate in applied discarded conflict; do
        understudy put $fate 1 --idempotency-key $fate -n held
        echo $fate >>fates
    done
    kill -STOP "$primary"
    kill -KILL "${others[@]}"
    wait_for 'applied' put after 1 -n held
    kill -CONT "$primary"
    wait_for '"conflict"' conflicts list -n held -o json
    understudy conflicts resolve --all --take --prefix applied -n held
    understudy conflicts resolve --all --keep --prefix discarded -n held
    understudy cluster wait
}

# Two accounts whose shards are on different nodes, with one complete transfer. A bound fails on bytes.
fill_bank() {
    understudy namespace create bank --mode in_sync --transactions --shards 3 --copies 1 --min-in-sync 1
    understudy cluster wait
    understudy add alice 100 -n bank
    understudy add bob 100 -n bank
    understudy put text 500 -n bank
    understudy add text -1 --if-at-least 1 --idempotency-key bound -n bank || (($? == 4))
    transfer transfer-1 "$(primary_of alice 5)"
}

# Prints a column of `cluster nodes` for the primary of an account.
primary_of() { # KEY COLUMN
    local id
    id=$(understudy get "$1" -n bank -o json | grep -oP '"node_id": \K\d+')
    understudy cluster nodes | awk -v id="$id" -v column="$2" '$1 == id { print $column }'
}

transfer() { # IDEMPOTENCY_KEY ADDRESS
    curl --fail --silent --show-error --max-time 5 "http://$2/v1/bank/transactions" -H "Idempotency-Key: $1" \
        --json '{"ops": [{"op": "add", "key": "alice", "delta": -10}, {"op": "add", "key": "bob", "delta": 10, "no_result": true}]}'
    echo "$1" >>transfers
}

# Leaves an acknowledged transfer unfinished: the coordinator has its decision, and the frozen participant its intent.
interrupt_transfer() {
    local address coordinator participant
    address=$(primary_of alice 5)
    coordinator=$(<"data/$(primary_of alice 2)/LOCK")
    participant=$(<"data/$(primary_of bob 2)/LOCK")
    kill -STOP "$participant"
    transfer transfer-2 "$address" &
    sleep 0.2
    kill -STOP "$coordinator"
    kill -CONT "$participant"
    sleep 0.2
    kill -STOP "$participant"
    kill -CONT "$coordinator"
    wait $!
}

etcd() { # PATH BODY
    curl --fail --silent --show-error "http://127.0.0.1:42030/v3/$1" --data-binary @- <<<"$2"
}

# A compacted log, a lease with a checkpoint, a value above 1 MiB, and a range tombstone for the keys from `a` to `b`.
fill_etcd() {
    understudy etcd enable
    etcd lease/grant '{"ID": 7, "TTL": 3600}'
    etcd kv/put '{"key": "bA==", "lease": 7}'
    etcd kv/compaction '{"revision": 2, "physical": true}'
    etcd kv/put "{\"key\": \"YQ==\", \"value\": \"$(head -c 1200000 /dev/zero | base64 -w0)\"}"
    local range='"key": "YQ==", "range_end": "Yg=="'
    etcd kv/txn "{\"success\": [{\"request_range\": {$range, \"count_only\": true}}, {\"request_delete_range\": {$range}}]}" >deleted.json
    sleep 30 # lets the lease age
}

# A distribution with a subscriber that accepts nothing but its first version in time.
subscribe() {
    understudy namespace create rollout --mode in_sync --shards 1
    understudy put threads 4 -n rollout
    "$binary" subscribe -n rollout --dir followed --name slow --check 'grep -q 4 threads || sleep 600' --command-ms 600000 >followed.log 2>&1 &
    wait_for 'slow' subscribers list -n rollout
}

# An update that waits for it.
offer() {
    understudy session new | sed 's/$/:1/' >open
    "$binary" put threads 8 -n rollout --request-id "$(<open)" --consent-ms 3600000 >offered.log 2>&1 &
    wait_for 'slow' request "$(<open)" -n rollout --look-only
}

wait_for() { # WORDS COMMAND
    local since=$SECONDS
    # Of an update that waits the status is not 0.
    until grep -q "$1" <<<"$(understudy "${@:2}" 2>&1)"; do
        ((SECONDS < since + 60)) || { understudy "${@:2}" >&2; exit 1; }
        sleep 0.2
    done
}

pack() { # NAME SIGNAL [LAST_STEP]
    local namespace
    for namespace in default strict notes rollout split; do
        understudy export -n "$namespace" >"$namespace.jsonl"
    done
    "${3:-true}"
    end "$2"
    local waits=()
    [[ ! -e open ]] || waits=(open)
    tar -czf "$to/$1.tar.gz" data id key fates transfers deleted.json "${waits[@]}" ./*.jsonl
}

start
fill
fill_etcd
cut_off
fill_bank
subscribe
pack clean -TERM
start
for number in $(seq 1 50); do
    understudy put "late/$number" "$number" --copies 2
done
# The journal has the later writes of this large object as patches.
understudy put long "$(printf 'line %.0s' {1..1000})" --copies 2
for number in 1 2 3; do
    understudy txn --copies 2 <<<'{"op": "append", "key": "long", "value": "'$number';"}'
done
offer
pack killed -KILL interrupt_transfer
