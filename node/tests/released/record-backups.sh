#!/usr/bin/env bash
# Records a chain of two backups, for the tests of later versions: backups.rs restores it.
#   bash node/tests/released/record-backups.sh PROGRAM FILE.tar.gz
archive=$(realpath "$2")
source "$(dirname "${BASH_SOURCE[0]}")/../backups/cluster.sh"
namespaces=(shop strict idle)

supports() { # FLAG COMMAND...
    grep -q -e "$1" <<<"$(understudy "${@:2}" --help)"
}

# The oldest release has no command `add`.
add() { # NAMESPACE KEY DELTA [FLAG...]
    understudy txn -n "$1" "${@:4}" <<<"{\"op\": \"add\", \"key\": \"$2\", \"delta\": $3}"
}

write() { # ROUND
    local name number
    for name in shop strict; do
        for number in 1 2 3 4 5; do
            understudy put -n $name "fruit/$1/$number" "ripe $number"
            add $name "sold/$number" "$number"
        done
        understudy delete -n $name "fruit/$1/2"
    done
    if supports --ttl-ms put; then
        understudy put -n shop "session/$1" open --ttl-ms 3000000000000
    fi
    [[ ${namespaces[*]} == *bank ]] || return 0
    for number in 1 2 3 4 5; do
        understudy txn -n bank <<LINES
{"op": "add", "key": "account/$number", "delta": -$1}
{"op": "add", "key": "account/$((number + $1))", "delta": $1}
LINES
    done
}

export_all() { # DIRECTORY
    local name
    mkdir "$1"
    for name in "${namespaces[@]}"; do
        understudy export -n "$name" >"$1/$name.jsonl"
    done
}

start_cluster "${PORT:-26500}"
soon understudy namespace create shop --shards 3 --copies 1
understudy namespace create strict --shards 2 --copies 1 --mode in_sync --min-in-sync 1
understudy namespace create idle --shards 1 --copies 1
# The feature level rises shortly after the start.
sleep 5
if supports --transactions namespace create; then
    create_bank
    namespaces+=(bank)
fi
understudy put -n idle name value
write 1
understudy backup create full
sleep 2
write 2
export_all at-until
sleep 2
date -u +%FT%TZ >until
sleep 2
write 3
understudy session new | sed 's/$/:1/' >id
add strict once 1 --request-id "$(<id)"
understudy backup create incremental --since full
export_all at-end
tar -czf "$archive" full incremental until id at-until at-end
