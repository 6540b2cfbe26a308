#!/usr/bin/env bash
# Runs each node in a cgroup of 256 MiB, with default settings, and stores ten times as much data on it. Fails if a node takes more than
# 1.25 times its own limit, or if any value is lost. Watchers stop reading during the load, and the last node is frozen for a part of it.
# Then the first node is killed, and the data is backed up and restored. Last, clients append to large values while a node is frozen.
#
#   bash node/tests/memory-limit.sh PROGRAM [NAME=VALUE...]    # the names are those of the defaults below
#
# Needs the right to create cgroups below `parent`, which is by default the script's own cgroup. With cgroup v2, name a
# parent that has no processes, and has `memory` in cgroup.subtree_control.
set -euo pipefail

program=$(realpath "${1:?the path of the program understudy}")
shift
# The ports are below 20000, where the range begins from which other tests choose free ports.
limit_mib=256 data_mib=2560 value_bytes=1000000 writers=4 watchers=24 nodes=3 shards=16 mode=lazy processors=64 port=14700 parent=
for setting in "$@"; do
    [[ $setting == *=* && -v ${setting%%=*} ]] || { echo "unknown setting: $setting" >&2; exit 2; }
    declare "$setting"
done

if [[ -z $parent ]]; then
    parent=$(sed -n 's|^[0-9]*:memory:|/sys/fs/cgroup/memory|p' /proc/self/cgroup)
    parent=${parent:-$(sed -n 's|^0::|/sys/fs/cgroup|p' /proc/self/cgroup)}
fi
# Files in a /tmp that is in memory would count towards the limit.
dir=$(mktemp -d -p "${TMPDIR:-/var/tmp}")
pids=() groups=() peaks=()
unset "${!UNDERSTUDY_@}"

clean_up() {
    kill -9 "${pids[@]}" $(jobs -p) 2>/dev/null || true
    wait 2>/dev/null
    for group in "${groups[@]}"; do rmdir "$group"; done
    rm -rf "$dir"
}
trap clean_up EXIT
trap 'exit 1' INT TERM

fail() {
    tail -n 5 "$dir"/*.log >&2 || true
    echo "FAILED: $1" >&2
    exit 1
}

understudy() { "$program" "$@" --endpoints "http://127.0.0.1:$port" --deadline-ms 120000; }
admin() { curl --silent --fail --noproxy '*' --max-time 10 "127.0.0.1:$((port + 10 * $1 + 2))/$2"; }
metric() { admin "$1" metrics | awk -v name="understudy_$2" '$1 == name { printf "%.0f", $2 }'; }
status_mib() { awk -v name="$2:" '$1 == name { print int($2 / 1024) }' "/proc/${pids[$1]}/status" 2>/dev/null; }
is_complete() { [[ $(understudy cluster status) == *' 0 without a primary'*' 0 short'* ]]; }

# A backup reports a gap while a failover's writes may still return.
has_no_open_cut() { [[ $(understudy cluster status -o json) == *'"open_cuts": 0,'* ]]; }

# Checks that all nodes run, and records the peak of their anonymous memory.
sample() {
    local node used
    for node in "${!groups[@]}"; do
        used=$(status_mib "$node" RssAnon) && [[ $used ]] || fail "node $node has ended"
        ((used <= ${peaks[node]:-0})) || peaks[node]=$used
        ((used <= limit_mib * 3 / 4 * 5 / 4)) || fail "node $node takes $used MiB"
    done
    sleep 0.2
}

wait_until() {
    local deadline=$((SECONDS + 900))
    until "$@" >/dev/null; do
        ((SECONDS < deadline)) || fail "timed out: $*"
        sample
    done
}

wait_for_job() {
    while kill -0 "$1" 2>/dev/null; do sample; done
    wait "$1" || fail "$2"
}

create_group() {
    local group=$parent/understudy-test-$$-$1 bytes=$((limit_mib << 20))
    mkdir "$group"
    groups[$1]=$group
    if [[ -e $group/memory.limit_in_bytes ]]; then
        echo $bytes >"$group/memory.limit_in_bytes"
        echo 0 >"$group/memory.swappiness"
    else
        [[ -e $group/memory.max ]] || fail "$parent does not delegate the memory controller; set parent="
        echo $bytes >"$group/memory.max"
        [[ ! -e $group/memory.swap.max ]] || echo 0 >"$group/memory.swap.max"
    fi
}

start_node() {
    (
        echo $BASHPID >"${groups[$1]}/cgroup.procs"
        UNDERSTUDY_MACHINE=processors=$processors exec "$program" node --name "n$1" --data-dir "$dir/n$1" \
            --port-base $((port + 10 * $1)) --managers "127.0.0.1:$((port + 1))"
    ) 2>>"$dir/n$1.log" &
    pids[$1]=$!
    wait_until admin "$1" readyz
    (($(metric "$1" memory_limit_bytes) == (limit_mib << 20) * 3 / 4)) || fail "node $1 did not find the limit of its cgroup"
}

# Prints the objects of one writer, in key order. Each has its key and the same random text as its value.
objects() {
    awk -v writer="$1" -v count=$(((data_mib << 20) / value_bytes / writers + 1)) '{
        for (i = 0; i < count; i++) printf "{\"key\":\"%03d-%09d\",\"value\":\"%d-%d%s\"}\n", writer, i, writer, i, $0
    }' "$dir/value"
}

# An append is a small request, but the primary keeps the old and the new value until the frozen node responds.
append_while_frozen() {
    ((nodes > 2)) || return 0
    local node clients=() count=64
    understudy namespace create appends --copies "$nodes" --shards "$shards" --mode in_sync >/dev/null
    wait_until is_complete
    awk -v count=$count '{ for (i = 1; i <= count; i++) printf "{\"key\":\"%d\",\"value\":\"%s\"}\n", i, $0 }' "$dir/value" |
        understudy import -n appends >"$dir/appends.log" 2>&1 &
    wait_for_job $! "the import for the appends failed"
    for _ in {1..10}; do
        for key in $(seq $count); do
            printf 'next\nurl = "http://127.0.0.1:PORT/v1/appends/transactions"\nnoproxy = "*"\nmax-time = 20\n'
            printf 'json = {"ops":[{"op":"append","key":"%d","value":"x"}]}\n' "$key"
        done
    done | tail -n +2 >"$dir/requests"
    kill -STOP "${pids[nodes]}"
    for node in 1 1 2 2; do
        sed "s/PORT/$((port + 10 * node))/" "$dir/requests" |
            curl --no-progress-meter --parallel --parallel-immediate --parallel-max 300 --config - >>"$dir/appended" 2>&1 &
        clients+=($!)
    done
    for _ in {1..20}; do sample; done
    kill -CONT "${pids[nodes]}"
    while kill -0 "${clients[@]}" 2>/dev/null; do sample; done
    wait_until is_complete
    grep -q '"results"' "$dir/appended" || fail "no append succeeded: $(head -c 300 "$dir/appended")"
}

checksum() { LC_ALL=C grep -oP '"value":"[^"]*' | cksum; }

"$program" manager --id 1 --data-dir "$dir/m" --port-base "$port" --initial-managers "1@127.0.0.1:$((port + 1))" \
    --founding-lease-ms 10000 2>"$dir/m.log" &
pids[0]=$!
for node in $(seq "$nodes"); do
    create_group "$node"
    start_node "$node"
done
understudy namespace create default --copies "$nodes" --shards "$shards" --mode "$mode" >/dev/null
wait_until is_complete

head -c $((value_bytes * 3 / 4)) /dev/urandom | base64 -w 0 >"$dir/value"
# Half of the watchers use HTTP, and half gRPC. None of them reads.
for watcher in $(seq 2 2 "$watchers"); do
    exec {stalled}<>"/dev/tcp/127.0.0.1/$((port + 10 * (watcher % nodes + 1)))"
    printf 'GET /v1/default/watch HTTP/1.1\r\nhost: localhost\r\n\r\n' >&"$stalled"
    mkfifo "$dir/watch$watcher"
    "$program" watch -o json --endpoints "http://127.0.0.1:$port" 1<>"$dir/watch$watcher" 2>/dev/null &
done
imports=()
for writer in $(seq "$writers"); do
    objects "$writer" | understudy import >"$dir/import$writer.log" 2>&1 &
    imports+=($!)
done
if ((nodes > 1)); then
    for _ in {1..20}; do sample; done
    kill -STOP "${pids[nodes]}"
    for _ in {1..20}; do sample; done
    kill -CONT "${pids[nodes]}"
fi
for import in "${imports[@]}"; do wait_for_job "$import" "an import failed"; done
wait_until is_complete
echo "stored $data_mib MiB after $SECONDS s"
for node in $(seq "$nodes"); do
    echo "node $node: peak with mapped files $(status_mib "$node" VmHWM) MiB, throttled for $(metric "$node" memory_throttled_seconds_total) s"
done

kill -9 "${pids[1]}"
wait "${pids[1]}" 2>/dev/null || true
start_node 1
wait_until is_complete
wait_until has_no_open_cut
expected=$(for writer in $(seq "$writers"); do objects "$writer"; done | checksum)
understudy backup create "$dir/backup" >"$dir/backup.log" 2>&1 &
wait_for_job $! "the backup failed"
understudy restore "$dir/backup" --only default --as restored --bytes-per-second 0 >"$dir/restore.log" 2>&1 &
wait_for_job $! "the restore failed"
wait_until is_complete
for namespace in default restored; do
    (understudy export -n "$namespace" | checksum >"$dir/exported") &
    wait_for_job $! "the export of $namespace failed"
    [[ $(<"$dir/exported") == "$expected" ]] || fail "the exported values of $namespace differ"
done
# A deletion is a small request, but logs the old values.
understudy delete 001- --prefix --in-batches >"$dir/delete.log" 2>&1 &
wait_for_job $! "the deletion failed"
append_while_frozen
echo "passed after $SECONDS s; peak anonymous memory of the nodes: ${peaks[*]} MiB"
