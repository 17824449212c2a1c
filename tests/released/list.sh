#!/usr/bin/env bash
# Lists everything that is visible below a directory, and in the snapshots of the given volumes in it:
#     list.sh DIR [VOLUME]...
# Access times are omitted, because listing changes them. Extended attributes need getfattr.
set -euo pipefail
export LC_ALL=C TZ=UTC

# Runs find, which enters no empty directory. A nested volume that a snapshot does not cover has that size, and cannot be opened.
walk() {
    find . \( -type d -size 0c -prune -o -true \) "$@"
}

# Lists the working directory. The argument is find's format for the inode number.
list() {
    walk -printf "$1 %y %m %U:%G %n %s %T+ %C+ %l %p\\0" | sort -z -k 10 | tr '\n\0' '?\n'
    walk -type f -print0 | sort -z | xargs -0r sha256sum
    walk -type f -size +1M -printf '%p: %k KiB\n' | sort
    command -v getfattr > /dev/null || return 0
    walk -print0 | sort -z | xargs -0 getfattr -h -d -m '^(user|trusted|security|system)' -e hex
}

cd "$1"
list %i
for volume in "${@:2}"; do
    for snapshot in "$volume"/.snapshot/*; do
        echo "snapshot $snapshot"
        # Each mount numbers the inodes of snapshots for itself.
        (cd "$snapshot" && list -)
    done
done
