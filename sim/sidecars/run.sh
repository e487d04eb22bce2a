#!/bin/bash
# `make check-sidecars`: installs SMG and LiteLLM, and runs check.py in a network namespace that has only loopback.
# Usage: run.sh DIRECTORY_WITH_COVEY_AND_COVEY_SIM [ARGUMENTS OF check.py]
set -euo pipefail
here="$(cd "$(dirname "$0")" && pwd)"
programs="$(realpath "$1")"
target="$(realpath -m "$here/../../target")"
venv="$target/sidecar-venv"
PATH="$PATH:/usr/sbin:/sbin"

skip() {
  echo "SKIPPED: check-sidecars ($1)"
  if [ -n "${CI:-}" ]; then echo "CI is set, so a missing tool is a failure" >&2; exit 1; fi
  exit 0
}

# The end of the first process of a PID namespace ends all others.
isolate=(unshare --net --pid --fork --kill-child)
[ "$(id -u)" = 0 ] || isolate+=(--map-root-user)
"${isolate[@]}" ip link set lo up 2> /dev/null || skip "it needs Linux, unshare, ip, and root or user namespaces"
command -v nginx > /dev/null || skip "nginx is not installed; on Debian: apt-get install nginx-light"
command -v openssl > /dev/null || skip "openssl is not installed; on Debian: apt-get install openssl"

if ! cmp -s "$here/requirements.txt" "$venv/pins"; then
  echo "installing SMG and LiteLLM from PyPI into target/sidecar-venv (once)"
  mkdir -p "$target"
  if ! { python3 -m venv --clear "$venv" &&
    "$venv/bin/pip" install --disable-pip-version-check --no-deps --requirement "$here/requirements.txt" &&
    cp "$here/requirements.txt" "$venv/pins"; } > "$venv.log" 2>&1; then
    tail -n 3 "$venv.log"
    skip "SMG and LiteLLM cannot be installed: this needs Python 3.11 or newer with venv and pip, and PyPI"
  fi
fi

# Without the user's environment, which can contain keys, proxies and settings of Covey.
exec "${isolate[@]}" env -i PATH="$programs:$venv/bin:$PATH" python -B -u "$here/check.py" --logs "$target/sidecars" "${@:2}"
