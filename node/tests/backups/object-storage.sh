#!/usr/bin/env bash
# Runs the commands of the shipped systemd service against the S3 server of SeaweedFS, also while that server is unreachable. Then restores
# from the bucket as the manual describes.
#   bash node/tests/backups/object-storage.sh PROGRAM
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"
# SeaweedFS also listens 10,000 above its ports, which must stay below the ports of outgoing connections.
port=${PORT:-22500}
unit=$root/node/packaging/systemd/understudy-backup@.service

export STATE_DIRECTORY=$work/state BACKUP_REMOTE=remote:backups/main BACKUP_FLAGS=
export RCLONE_CONFIG=/dev/null RCLONE_CONFIG_REMOTE_TYPE=s3 RCLONE_CONFIG_REMOTE_PROVIDER=SeaweedFS
export RCLONE_CONFIG_REMOTE_ENDPOINT=http://127.0.0.1:$((port + 40))
export RCLONE_CONFIG_REMOTE_ACCESS_KEY_ID=test RCLONE_CONFIG_REMOTE_SECRET_ACCESS_KEY=secret
unset AWS_CA_BUNDLE

start_storage() {
    echo '{"identities": [{"name": "test", "credentials": [{"accessKey": "test", "secretKey": "secret"}], "actions": ["Admin"]}]}' >s3.json
    weed server -ip=127.0.0.1 -ip.bind=127.0.0.1 -dir=storage -s3 -s3.config=s3.json -s3.port=$((port + 40)) -master.port=$((port + 41)) \
        -volume.port=$((port + 42)) -filer.port=$((port + 43)) -master.volumeSizeLimitMB=32 -volume.max=100 >>storage.log 2>&1 &
    servers+=($!)
    soon rclone copyto s3.json remote:backups/probe --ignore-times --retries 1 --low-level-retries 1
}

# Like systemd, stops at the first command that fails.
run_service() {
    sed -n -e 's/\$\$/$/g; s/%i/main/g' -e "s|/usr/bin/understudy|$program|" -e 's/^ExecStart[A-Za-z]*=//p' "$unit" >service.sh
    timeout -k 5 120 sh -e service.sh >>service.log 2>&1
}

credit() { understudy add -n bank count 1 >/dev/null; }

upload=$(grep -m 1 -o -- '--include .*dirs' "$unit")
grep -qF -- "${upload// /, }" "$root/node/packaging/kubernetes/backup/cronjob.yaml" || fail "the CronJob has other flags than $upload"

mkdir storage "$STATE_DIRECTORY"
start_storage
start_cluster "$port"
create_bank
for _ in 1 2 3; do
    credit
    run_service || fail "the service: $(cat service.log)"
done
[[ $(ls "$STATE_DIRECTORY" | xargs) == 'latest.json lock' ]] || fail "backups stay on the disk"

# One backup is not uploaded, and then the bucket is unreachable.
credit
BACKUP_REMOTE='' run_service || fail "the service without a bucket: $(cat service.log)"
credit
! RCLONE_CONFIG_REMOTE_ENDPOINT=http://127.0.0.1:$((port + 44)) RCLONE_RETRIES=1 RCLONE_LOW_LEVEL_RETRIES=1 run_service ||
    fail "the service succeeds although its bucket is unreachable"
[[ $(jq -r .name "$STATE_DIRECTORY/latest.json") == 00004-* ]] || fail "backups go on while uploads fail"
run_service || fail "the service after the outage: $(cat service.log)"

start_cluster $((port + 20))
chain=$(rclone lsf "$BACKUP_REMOTE" | sort | tail -n 1)
mkdir -m 700 chain
rclone copy "$BACKUP_REMOTE/$chain" chain
newest=chain/$(ls chain | tail -n 1)
[[ $newest == chain/00005-* ]] || fail "the newest backup in the bucket is $newest"
understudy backup verify "$newest"
understudy restore "$newest"
[[ $(understudy get -n bank count) == 5 ]] || fail "the restored count is $(understudy get -n bank count)"
echo "passed"
