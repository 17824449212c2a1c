#!/usr/bin/env bash
# Makes a small cluster with a released program and packs its directory:
#     tests/released/make.sh PROGRAM NAME       writes NAME.tar.gz and NAME.list beside this file
# PROGRAM needs the Cargo feature `kubernetes`.
# `tests/system/released.rs` has today's program open it. What a release has stored once must open in every
# later one, so an archive that is here stays as it is; a new release adds its own.
set -eu
# The volume plugin uses fixed paths, and the archive must not name the machine that made it. The Kubernetes driver enters the
# namespaces of process 1, and moves its mounts into the root cgroups if it can see them.
if [ "$(uname -n)" != released ]; then
    # shellcheck disable=SC2016 # The inner shell expands its arguments.
    exec unshare --uts --net --pid --kill-child --mount-proc sh -ec 'hostname released; ip link set lo up; exec "$@"' sh "$0" "$@"
fi
mount -t tmpfs none /run
mount -t tmpfs none /var/lib
mount -t tmpfs none /sys/fs/cgroup
[ ! -e /etc/machine-id ] || mount --bind /dev/null /etc/machine-id
hash getfattr # Without it, the list would lack the extended attributes.
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
program=$(readlink -f "$1") name=$2
scratch=$(mktemp -d)
mnt=$scratch/mnt cluster=$scratch/cluster
end() {
    jobs -p | xargs -r kill
    findmnt -rn -t fuse.okapifs -o TARGET | grep -E "^($mnt|/run/)" | xargs -r umount -l
    "$program" down "$cluster" > /dev/null 2>&1 || true
    rm -rf "$scratch"
}
trap end EXIT
mkdir "$mnt"
"$program" up "$cluster" --detach > /dev/null
monitor=$("$program" status --json --cluster "$cluster" | sed -n 's/.*"address": "\([^"]*\)".*/\1/p' | head -n 1)
"$program" mount "$monitor:/" "$mnt" -o "config=$cluster/client,run_dir=$scratch" > /dev/null
"$program" volume set "$mnt" --history off --cluster "$cluster"

# Bytes that do not compress take room in the archive: a little of them, and much of what repeats.
noise() { head -c "$2" /dev/zero | openssl enc -aes-128-ctr -nosalt -K "$(printf '%032x' "$1")" -iv "$(printf '%032d' 0)"; }

cd "$mnt"
mkdir -p names/empty names/deep/{1,2}/{3,4}
for number in $(seq 60); do echo "small file $number" > "names/small $number"; done
touch "names/$(printf 'n%.0s' $(seq 255))" names/$'not utf-8 \xff\xfe \n newline' names/'naïve – 漢字 🦓' names/-dash
mkfifo names/fifo
mknod names/null c 1 3
ln -s ../files/large names/symbolic
ln -s /nowhere names/dangling

mkdir files
noise 1 6001 > files/noise
yes 'a line that repeats' | head -c 3000001 > files/large
ln files/noise files/hard
truncate -s 100M files/sparse
noise 2 3000 | dd of=files/sparse bs=1000 seek=50000 conv=notrunc status=none
cp files/large files/shared
for block in 3 200; do noise "$block" 4096 | dd of=files/shared bs=4096 seek="$block" conv=notrunc status=none; done
printf 'old tail, cut off' > files/cut && truncate -s 8 files/cut
for line in $(seq 20); do echo "line $line" >> files/appended; done
chmod 4711 files/cut; chmod 1770 names/empty; chown 1234:4321 files/appended names/deep
setfattr -n user.comment -v 'an attribute' files/noise
setfattr -n user.long -v "$(printf 'v%.0s' $(seq 3000))" names/deep
setfattr -n trusted.hidden -v root files/large
setfacl -m u:1234:rx,g:4321:r files/noise
setfacl -d -m u:1234:rwx names/deep

"$program" volume create volume --data 1 --parity 2 --quota 1G --quota-files 100 --cluster "$cluster" > /dev/null
noise 3 3000 > volume/mirrored
cp files/large volume/copy && rm volume/copy
touch -h -d '2001-02-03 04:05:06.789' files/* names/*

"$program" plugin --cluster "$cluster" 2> "$scratch/plugin.log" &
curl --silent --show-error --fail-with-body --retry 10 --retry-all-errors --unix-socket /run/docker/plugins/okapifs.sock \
    --data '{"Name": "database", "Opts": {"size": "50M", "history": "off", "uid": "999"}}' http://localhost/VolumeDriver.Create
kill $! && wait
findmnt -rn -t fuse.okapifs -o TARGET | grep ^/run/ | xargs umount
noise 7 2000 > containers/database/table

# From here on, small files go to fast servers.
for _ in 1 2 3; do "$program" server add --fast "$cluster"; done
until [ "$("$program" where files/fast | grep -c ', fast)')" -ge 2 ]; do
    sleep 1
    noise 8 3000 | dd of=files/fast conv=fsync status=none
done 2> /dev/null

# These print Protocol Buffers with octal escapes. A message must be shorter than 128 bytes.
sized() { printf '\\0%03o%s' "$(printf %b "$1" | wc -c)" "$1"; }
field() { printf '\\0%03o%s' $(($1 * 8 + 2)) "$(sized "$2")"; }
number() { printf '\\0%03o' $(($1 * 8)) "$2"; }
# Calls the Kubernetes driver: grpc SOCKET METHOD MESSAGE
grpc() {
    printf '\0\0\0\0%b' "$(sized "$3")" |
        curl --silent --show-error --noproxy '*' --http2-prior-knowledge --unix-socket "$1" --header content-type:application/grpc \
            --data-binary @- --output /dev/null --dump-header "$scratch/reply" "http://localhost/$2"
    grep -q '^grpc-status: 0' "$scratch/reply" || { cat "$scratch/reply" >&2; return 1; }
}

# An exclusive claim that one pod has used, and a snapshot of its earlier contents.
controller=/var/lib/okapifs-csi/controller/csi.sock node=/var/lib/kubelet/plugins/okapifs/csi.sock pod=/run/pod
mkdir -p "$scratch/secret" /var/lib/kubelet/plugins_registry
echo "$monitor" > "$scratch/secret/address"
"$program" token new --role client --reusable --volumes /containers --cluster "$cluster" > "$scratch/secret/token"
"$program" csi node --name first --secret "$scratch/secret" &
until [ -S $node ] && grpc $controller okapifs.v1.Claims/List ''; do sleep 1; done
capability=$(field 2 '')$(field 3 "$(number 1 1)")
grpc $controller okapifs.v1.Claims/Provision "$(field 1 "$(field 1 exclusive)$(field 3 "$capability")")$(field 2 default/data)$(number 3 1)"
grpc $controller okapifs.v1.Claims/Bind "$(field 1 exclusive)$(field 2 default/data)"
grpc $node csi.v1.Node/NodePublishVolume "$(field 1 exclusive)$(field 4 $pod)$(field 5 "$capability")"
echo 'before the snapshot' > $pod/table
grpc $controller okapifs.v1.Claims/CreateSnapshot "$(field 1 exclusive@k8s-nightly)"
echo 'after the snapshot' > $pod/table
grpc $node csi.v1.Node/NodeUnpublishVolume "$(field 1 exclusive)$(field 2 $pod)"
while [ -e /run/okapifs-csi/claims/exclusive ]; do sleep 1; done
kill $! && wait
findmnt -rn -t fuse.okapifs -o TARGET | grep ^/run/ | xargs umount

# The mirror is one rename, one new file and one removal behind. A protected snapshot holds the removed file.
"$program" volume create protected --cluster "$cluster" > /dev/null
"$program" volume set protected --history off --cluster "$cluster"
mkdir protected/directory
for file in directory/{1..20} removed; do echo "$file" > "protected/$file"; done
"$program" volume set protected --protect 7d --cluster "$cluster"
"$program" mirror protected "$cluster/mirror" --cluster "$cluster"
mv protected/directory protected/renamed
echo added > protected/added
rm protected/removed

"$program" key save --yes "$cluster/master.key" --cluster "$cluster" > /dev/null
"$program" volume create encrypted --encrypt --cluster "$cluster" > /dev/null
"$program" volume create hidden --encrypt-names --cluster "$cluster" > /dev/null
volumes=(. encrypted hidden)

# Each of these volumes gets three states: one in a named snapshot, one in its history, and the present.
for volume in "${volumes[@]}"; do
    mkdir -p "$volume/past/directory"
    noise 4 9000 > "$volume/past/overwritten"
    for file in removed-first removed-later renamed; do echo "$file" > "$volume/past/directory/$file"; done
    ln -s directory/renamed "$volume/past/symbolic"
    setfattr -n user.state -v first "$volume/past/overwritten"
    "$program" snapshot create named "$volume" --cluster "$cluster"
    noise 5 100 | dd of="$volume/past/overwritten" conv=notrunc status=none
    rm "$volume/past/directory/removed-first"
    setfattr -n user.state -v second "$volume/past/overwritten"
done
"$program" sync "$mnt" > /dev/null
# Automatic snapshots are ten seconds apart.
sleep 11
for volume in "${volumes[@]}"; do
    # Thinning keeps a volume's first automatic snapshot for as long as the history goes back, and
    # removes later ones of the same day. So there is one, kept for the longest time allowed: ten years.
    "$program" volume set "$volume" --history 3650d --cluster "$cluster"
    rm "$volume/past/directory/removed-later"
    mv "$volume/past/directory/renamed" "$volume/past/new name"
    noise 6 100 >> "$volume/past/overwritten"
done

last='the last change'
"$program" sync "$mnt" > /dev/null
mkdir "volume/$last"
cd /
"$program" sync "$mnt" > /dev/null
"$here/list.sh" "$mnt" "${volumes[@]}" protected containers/exclusive > "$here/$name.list"
umount "$mnt"
# Fast servers keep no backup.
for server in "$cluster"/server-{1..3}; do
    until grep -qsF "$last" "$server/backup/metadata"; do sleep 1; done
done
"$program" down "$cluster" > /dev/null
tar -C "$cluster" --format=posix --sort=name --sparse --exclude=./run --exclude=./logs -c . | gzip -9n > "$here/$name.tar.gz"
ls -l "$here/$name".*
