#!/usr/bin/env bash
# Sourced by common.sh: keeps builds outside the checkout, so that a fresh clone can use them.
#
#   target/     Cargo's target directory
#   tools/      fsx and pjdfstest
#   released/   the programs of earlier releases
#   passed/     the progress of .ci/release, for each hash of the source

cache=$(realpath -m "${OKAPIFS_TEST_CACHE:-/var/cache/okapi-ci}")
cache_gib_max=20

# Hashes the compiler's version and the working tree, without the pages that no system test follows.
hash_source() {
    {
        rustc --version
        {
            git ls-files -z --cached --others --exclude-standard -- ':!*.md'
            git ls-files -z docs/docker.md 'docs/kubernetes*.md'
            git grep -h include_str tests/system | grep -o 'docs/.*\.md' | tr '\n' '\0'
        } | LC_ALL=C sort -zu | tar --create --null --files-from=- --ignore-failed-read \
            --mtime=@0 --owner=0 --group=0 --numeric-owner --mode=go=
    } | sha256sum | cut -c1-16
}
source_hash=$(hash_source)

# A separate process holds the lock until this script ends. Otherwise, a daemon that a killed test
# has left behind would inherit the lock and keep it.
lock_cache() {
    {
        flock --nonblock 9 || { echo "Waiting for another run that uses $cache"; flock 9; }
        tail --pid=$$ -f /dev/null &> /dev/null &
    } 9> "$cache/lock"
}

trim_cache() {
    find "$cache/passed" -mindepth 1 -maxdepth 1 -mtime +30 -exec rm -r {} +
    if [ "$(du -s --block-size=1G "$cache" | cut -f1)" -gt "$cache_gib_max" ]; then
        rm -rf "$cache"/{target,tools,released}
    fi
}

# Cargo only compares modification times, so it could take another checkout's build for this one's.
remove_stale_builds() {
    local origin="$source_hash $PWD" profile
    if [ -d "$CARGO_TARGET_DIR" ] && ! grep -qsxF "$origin" "$cache/origin"; then
        for profile in dev release dist; do
            cargo clean --locked --quiet --workspace --profile "$profile"
        done
    fi
    echo "$origin" > "$cache/origin"
}

use_cache() {
    export OKAPIFS_TEST_CACHE=$cache CARGO_TARGET_DIR=$cache/target
    # Both slow the build down, and a panic names its line without debug information.
    export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false
    mkdir -p "$cache/passed"
    lock_cache
    trim_cache
    remove_stale_builds
}
