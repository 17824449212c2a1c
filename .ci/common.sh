#!/usr/bin/env bash
# Sourced by .ci/run and .ci/release: runs and times their steps, and builds and starts tests.
set -euo pipefail
# Some tests run programs as other users.
umask 022

# The script's opening comment is its help, and lists its parts.
help=$(awk 'NR > 1 { if (!/^#/) exit; print substr($0, 3) }' "$0")
for part; do
    if [[ ! $part =~ ^[a-z0-9]+$ || $help != *$'\n'"  $part "* ]]; then
        echo "$help" >&2
        exit 2
    fi
done
if [ "$(id -u)" != 0 ] || [ ! -e /dev/fuse ]; then
    echo "$0 needs root and /dev/fuse. Without them, run \`cargo test\`." >&2
    exit 1
fi
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source-path=SCRIPTDIR source=cache.sh
source .ci/cache.sh

# A test that lacks a tool or a privilege fails, although `cargo test` only skips it.
export OKAPIFS_TEST_NO_SKIPS=1
unset OKAPIFS_TEST_{ALL,PROGRAM,RECORD}
flags=(--locked --features kubernetes)
work=$(mktemp -d)
declare -A background=()

clean_up() {
    for job in "${background[@]}"; do kill -- "-$job" 2> /dev/null || true; done
    rm -rf "$work"
}
trap clean_up EXIT

# step NAME: calls step_NAME, and notes its time and result. A failure does not end the script, so
# that one run finds all failures. Never call it in a condition, where Bash ignores `set -e`.
step() {
    local step=$1 began=$SECONDS status
    printf '\n== %s s: %s\n' "$SECONDS" "$step"
    set +e
    (set -e; "step_$step")
    status=$?
    set -e
    echo "$step $((SECONDS - began))" >> "$work/times"
    if [ "$status" != 0 ]; then
        echo "== $step FAILED"
        echo "$step" >> "$work/failed"
    fi
}

# Runs a step at the lowest priority, and in its own process group so that all of it can be stopped.
step_in_background() {
    set -m
    (renice -n 19 -p "$BASHPID" > /dev/null; step "$1") < /dev/null &> "$work/$1.log" &
    background[$1]=$!
    set +m
}

wait_for_background() {
    local name
    for name in "${!background[@]}"; do
        wait "${background[$name]}"
        unset "background[$name]"
        cat "$work/$name.log"
    done
}

exit_if_failed() {
    [ -e "$work/failed" ] || return 0
    echo "These steps of $0 failed: $(xargs < "$work/failed")" >&2
    exit 1
}

# build_tests CARGO_FLAG...: notes the executables, so that a step can start one while clippy holds
# Cargo's lock.
build_tests() {
    cargo test "${flags[@]}" --no-run --message-format=json-render-diagnostics "$@" |
        jq -r 'select(.executable and .profile.test) | "\(.target.kind[0]):\(.target.name) \(.executable)"' > "$work/built"
}

# built KIND:NAME: prints the path of an executable of the last `build_tests`.
built() {
    sed -n "s/^$1 //p" "$work/built"
}

# unit_tests CRATE FILTER [LAUNCHER]...: fails if the filter matches no test, which the runner would accept.
unit_tests() {
    if ! "${@:3}" "$(built "lib:okapifs_$1")" --list "$2" | grep ': test$' > /dev/null; then
        echo "no unit test of $1 matches $2: correct the filter in $0" >&2
        return 1
    fi
    "${@:3}" "$(built "lib:okapifs_$1")" --nocapture "$2"
}

# seeds COUNT: prints a range that follows from the source, so that a failure can be repeated.
seeds() {
    local first=$((16#${source_hash:0:8}))
    echo "$first..$((first + $1))"
}
