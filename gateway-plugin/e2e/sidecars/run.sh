#!/bin/bash
# `make check-sidecars`: runs check.py in a network namespace that has only loopback.
# Usage: run.sh DIRECTORY_WITH_COVEY_AND_COVEY_SIM [ARGUMENTS OF check.py]
set -euo pipefail
here="$(cd "$(dirname "$0")" && pwd)"
programs="$(realpath "$1")"
target="$(realpath -m "$here/../../../target")"
PATH="$PATH:/usr/sbin:/sbin"

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

# When the first process in a PID namespace exits, the kernel kills all the others.
isolate=(unshare --net --pid --fork --kill-child)
[ "$(id -u)" = 0 ] || isolate+=(--map-root-user)
"${isolate[@]}" ip link set lo up 2> /dev/null || fail "it needs Linux, unshare, ip, and root or user namespaces"
command -v openssl > /dev/null || fail "openssl is not installed; on Debian: apt-get install openssl"

# Clear the user's environment, which can contain API keys, proxies and Covey settings.
exec "${isolate[@]}" env -i PATH="$programs:$PATH" PYTHONPATH="$here/.." \
  python -B -u "$here/check.py" --logs "$target/sidecars" "${@:2}"
