#!/usr/bin/env bash
# Installs Kubernetes into target/, and runs check.py in namespaces of its own, so that no process, address or mount remains.
#
# IMAGE: an image in buildah's storage. Default: `make image` builds it.
# SIM: the program covey-sim, for the workers. Default: that of `make dist`.
set -euo pipefail
cd "$(dirname "$0")/../../.."

TOOLS="$PWD/target/tools/kubernetes"
WORK="$PWD/target/kubernetes"

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

unshare --net --mount --pid --fork true 2> /dev/null || fail "it needs root, to create namespaces"
for tool in buildah curl ip iptables openssl python3; do
  command -v "$tool" > /dev/null || fail "$tool is missing; on Debian: apt-get install buildah curl iproute2 iptables openssl python3"
done
.ci/install kubernetes

VERSION=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
[ -n "${IMAGE:-}" ] || make --no-print-directory image
SIM=$(realpath "${SIM:-target/dist/bin/covey-sim}")
rm -rf "$WORK" && mkdir -p "$WORK"
buildah push --quiet "${IMAGE:-localhost/covey:$VERSION}" "docker-archive:$WORK/covey.tar:localhost/covey:$VERSION"

export PATH="$TOOLS/bin:$PATH" TOOLS WORK SIM VERSION
export PYTHONPATH="$PWD/gateway-plugin/e2e"

# The shell is process 1, and reaps orphans. When it exits, the kernel ends all other processes.
exec unshare --net --mount --uts --ipc --pid --fork --kill-child --mount-proc \
  bash -c 'python3 -u gateway-plugin/deploy/check-kubernetes/check.py "$@"; exit $?' check "$@"
