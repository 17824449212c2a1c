#!/usr/bin/env bash
# Paths and functions shared by the scripts in this directory.
# shellcheck disable=SC2034 # The other scripts use the variables.
set -euo pipefail
umask 022

scripts=$(realpath "${BASH_SOURCE[0]%/*}")
checkout=${scripts%/tests/engines}
cache=${OKAPIFS_ENGINES:-${XDG_CACHE_HOME:-$HOME/.cache}/okapifs-engines}
[[ $cache = /* ]] || cache=$PWD/$cache
# Increase this version when the packages or images change, so that `install` runs again.
tools=$cache/v1

fail() {
    echo "${0##*/}: $*" >&2
    exit 1
}

# Prints the script's opening comment.
usage() {
    awk 'NR > 1 { if (!/^#/) exit; print substr($0, 3) }' "$0" >&2
    exit 2
}

# within SECONDS COMMAND...: retries the command until it succeeds. Returns 1 on timeout.
within() {
    local deadline=$((SECONDS + $1)) delay=2
    shift
    while ! "$@" &> /dev/null; do
        [ "$SECONDS" -le "$deadline" ] || return 1
        sleep "${delay}e-2"
        delay=$((delay < 40 ? delay + 3 : delay))
    done
}

select_site() {
    [ -d "$1" ] || fail "$1 is not a directory; create the site with mktemp -d"
    site=$(realpath "$1")
}

# Selects the host that the functions below act on.
select_host() {
    [[ $1 = [1-9] ]] || fail "'$1' is not a host number; use 1 to 9"
    number=$1 disk=$site/host$1
}

on_host() { "$scripts/host" "$site" run "$number" "$@"; }

# Writes standard input to a file on the host.
write_file() { on_host sh -c "mkdir -p '${1%/*}' && cat > '$1'"; }

is_running() { on_host sh -c "kill -0 \$(cat /run/$1.pid)" 2> /dev/null; }

is_ready_or_dead() { ! is_running "$1" || "$2"; }

# ensure_daemon PROBE PROGRAM ARGUMENT...: starts the program unless it is running, and waits until PROBE succeeds.
ensure_daemon() {
    local probe=$1 name=$2 advice="read $disk/var/log/$2.log"
    # A daemon that was just killed may still be exiting.
    within 120 is_ready_or_dead "$name" "$probe" || fail "$name is running but not ready; $advice"
    if is_running "$name"; then return; fi
    "$scripts/host" "$site" spawn "$number" "$name" "${@:2}"
    within 180 is_ready_or_dead "$name" "$probe" || fail "$name did not become ready; $advice"
    is_running "$name" || fail "$name exited; $advice, which ends with: $(tail -n 5 "$disk/var/log/$name.log")"
}

containerd_answers() { on_host test -S /run/containerd/containerd.sock && on_host ctr --connect-timeout 1s version; }

ensure_containerd() {
    write_file /etc/containerd/config.toml << END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
cni.bin_dir = "/usr/lib/cni"
# The default directory contains Podman's network, which needs iptables.
cni.conf_dir = "/etc/kubernetes/cni"
disable_apparmor = true
# Lets pods start even if the tests run without CAP_SYS_RESOURCE.
restrict_oom_score_adj = true
sandbox_image = "localhost/pause:latest"
END
    ensure_daemon containerd_answers containerd
}
