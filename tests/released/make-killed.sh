#!/usr/bin/env bash
# Packs a cluster of a released program whose three monitors were killed under load:
#     tests/released/make-killed.sh PROGRAM NAME       writes NAME.tar.gz and NAME.md5 beside this file
# One monitor misses most of the load. Today's program must apply those commands just as the release did on the other two.
set -eu
# The archive must not name the machine that made it, and the script kills all other processes of its namespace.
if [ "$(uname -n) $$" != 'released 1' ]; then
    # shellcheck disable=SC2016 # The inner shell expands its arguments.
    exec unshare --uts --net --pid --kill-child --mount-proc sh -ec 'hostname released; ip link set lo up; exec "$@"' sh "$0" "$@"
fi
[ ! -e /etc/machine-id ] || mount --bind /dev/null /etc/machine-id
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
program=$(readlink -f "$1") name=$2
scratch=$(mktemp -d)
mount -t tmpfs none "$scratch"
mnt=$scratch/mnt
export OKAPIFS_CLUSTER=$scratch/cluster
trap 'cd /; umount -l "$scratch"; rmdir "$scratch"' EXIT
mkdir "$mnt"
"$program" up "$OKAPIFS_CLUSTER" --monitors 3 --detach > /dev/null
monitors() { "$program" status --json | jq -r ".monitors | $1"; }
until [ "$(monitors 'map(select(.role == "follower")) | length')" = 2 ]; do sleep 1; done
"$program" mount "$(monitors '.[0].address'):/" "$mnt" -o "config=$OKAPIFS_CLUSTER/client,run_dir=$scratch" > /dev/null
kill -STOP "$(monitors 'map(select(.role == "follower"))[0].pid')"

# Later levels apply several of these commands differently (src/monitor/migrations).
work() {
    mkdir -m 700 "$1"
    for file in kept cut locked removed; do seq 1000 | sed "s/^/$1 $file /" > "$1/$file"; done
    sync "$1"/*
    "$program" snapshot create "$1" .
    truncate -s 100 "$1/cut"
    ln "$1/kept" "$1/link"
    flock "$1/locked" rm "$1/removed" "$1/link"
    sync "$1"/*
}
cd "$mnt"
for round in $(seq 10); do work "synced-$round"; done > /dev/null
md5sum synced-*/* > "$here/$name.md5"
(for round in $(seq 1000); do work "killed-$round"; done) > /dev/null 2>&1 &
disown
until [ -e killed-3/cut ]; do sleep 0.01; done
cd /
kill -KILL -1
tar -C "$OKAPIFS_CLUSTER" --format=posix --sort=name --sparse --exclude=./run --exclude=./logs -c . | gzip -9n > "$here/$name.tar.gz"
ls -l "$here/$name".*
