#!/usr/bin/env bash
# Sourced by .ci/run and .ci/release: installs the tools that the tests use, and defines the ways to
# run tests. A test that lacks a tool or a privilege then fails, although `cargo test` only skips it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
if [ "$(id -u)" != 0 ] || [ ! -e /dev/fuse ]; then
    echo "$0 needs root and /dev/fuse. Without them, run \`cargo test\`." >&2
    exit 1
fi
export OKAPIFS_TEST_NO_SKIPS=1 OKAPIFS_TEST_ALL=1
# Nothing is built twice here: what would make a second build faster only takes time.
export CARGO_INCREMENTAL=0
# Debug information slows the build down, and a panic names its line without it.
export CARGO_PROFILE_DEV_DEBUG=false
# The feature only adds code and tests, so there is no second build without it.
build=(--locked --features kubernetes)

# The POSIX tests would build these suites themselves (tests/system/common/tools.rs), and meanwhile
# keep other tests waiting for minutes. Here the builds use the cores that the earlier
# steps leave idle. A test waits for the lock if its suite is not ready, and retries a failed build.
build_suites() {
    for suite in fsx-0.3.2 pjdfstest-0.2.2; do
        root=${CARGO_TARGET_DIR:-target}/tools/$suite
        mkdir -p "$root"
        CARGO_PROFILE_DEV_DEBUG=false flock "$root/lock" nice -n 19 \
            cargo install --quiet --locked --debug --root "$root" "${suite/-/@=}" \
            "--config=profile.dev.package.${suite%-*}.opt-level=2" || true
    done
}
# The job gets its own process group, so that a failed run can stop all of it.
set -m
build_suites < /dev/null &> /dev/null &
suites=$!
set +m
trap 'kill -- "-$suites" 2> /dev/null || true' EXIT

# Tools that the tests use: programs that must work on a mount, and tools for ACLs and extended
# attributes; ip and nft for hosts in network namespaces; a browser, and npm for its driver;
# libfaketime for a wrong clock; tools that build and check the package; emulated older CPUs;
# filesystems for mirrors, and one without permissions; and strace, to kill a process at a chosen
# call. The size benchmark needs curl, and the manual's notification scripts need jq too.
# Every system has coreutils, findutils, util-linux, e2fsprogs and tar.
missing=()
for tool in git make rsync sqlite3 chromium npm lintian shellcheck strace curl jq sshfs mergerfs; do
    command -v "$tool" > /dev/null || missing+=("$tool")
done
command -v getfattr > /dev/null || missing+=(attr)
command -v setfacl > /dev/null || missing+=(acl)
command -v qemu-img > /dev/null || missing+=(qemu-utils)
command -v node > /dev/null || missing+=(nodejs)
command -v ip > /dev/null || missing+=(iproute2)
command -v nft > /dev/null || missing+=(nftables)
compgen -G '/usr/lib/*/faketime' > /dev/null || missing+=(libfaketime)
command -v ntfs-3g > /dev/null || missing+=(ntfs-3g)
command -v mount.exfat-fuse > /dev/null || missing+=(exfat-fuse)
command -v mkfs.exfat > /dev/null || missing+=(exfatprogs)
command -v mkfs.xfs > /dev/null || missing+=(xfsprogs)
command -v mkfs.btrfs > /dev/null || missing+=(btrfs-progs)
[ -x /usr/lib/openssh/sftp-server ] || missing+=(openssh-sftp-server)
command -v dh > /dev/null || missing+=(debhelper)
command -v qemu-x86_64 > /dev/null || missing+=(qemu-user)
# The test hosts run tests/engines/snapshot-controller with the system's Python.
[ -x /usr/bin/python3 ] || missing+=(python3)
# promtool alone: its package starts a server, too.
if ! command -v promtool > /dev/null && command -v apt-get > /dev/null; then
    (
        cd "$(mktemp -d)"
        apt-get download prometheus || { apt-get update && apt-get download prometheus; }
        dpkg --fsys-tarfile prometheus_*.deb | tar -x -C /usr/local --strip-components=2 ./usr/bin/promtool
        rm -r "$PWD"
    )
fi
install_packages() {
    [ $# -gt 0 ] && command -v apt-get > /dev/null || return 0
    local install=(apt-get install -y --no-install-recommends "$@")
    "${install[@]}" || { apt-get update && "${install[@]}"; }
}
install_packages "${missing[@]}"

step() {
    printf '\n== %s s: %s\n' "$SECONDS" "$*"
    "$@"
}

# unit_tests FILTER [FLAG]...: fails if the filter matches no test, which Cargo would accept.
unit_tests() {
    if ! cargo test "${build[@]}" --lib -- --list "$1" | grep ': test$' > /dev/null; then
        echo "no unit test matches $1: correct the filter in $0" >&2
        return 1
    fi
    cargo test "${build[@]}" --lib -- "$@"
}

# system_tests [FLAG]... [FILTER]...: the runner itself refuses a filter that matches no test.
system_tests() {
    cargo test "${build[@]}" --test system -- "$@"
}

# size_benchmark [FLAG]...: `cargo bench` would always make an optimized build.
size_benchmark() {
    cargo test "${build[@]}" --bench size -- "$@"
}

# simulate COUNT: the seeds follow from the commit, so that a failure can be repeated.
simulate() {
    local first=$((16#$(git rev-parse HEAD | cut -c1-8)))
    OKAPIFS_SEEDS="$first..$((first + $1))" unit_tests sim::search --nocapture
}

step tests/engines/install
step npm ci --prefix tests/gui --ignore-scripts --no-audit --no-fund
