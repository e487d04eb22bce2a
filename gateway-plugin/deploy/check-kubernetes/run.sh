#!/usr/bin/env bash
# Installs Kubernetes into target/tools and runs check.py. The check runs in private Linux namespaces, so it leaves no
# processes, addresses or mounts behind. Unlike kind, it needs neither a container engine nor a registry.
#
# Environment variables:
#   IMAGE  The gateway image, in buildah's storage. By default, `make image` builds it.
#   SIM    The covey-sim binary that runs the workers, next to covey. Defaults to the one from `make dist`.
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
  command -v "$tool" > /dev/null ||
    fail "$tool is missing; on Debian: apt-get install buildah curl iproute2 iptables openssl python3"
done
.ci/install kubernetes

VERSION=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
[ -n "${IMAGE:-}" ] || make --no-print-directory image
SIM=$(realpath "${SIM:-target/dist/bin/covey-sim}")

rm -rf "$WORK"
mkdir -p "$WORK"
buildah push --quiet "${IMAGE:-localhost/covey:$VERSION}" "docker-archive:$WORK/covey.tar:localhost/covey:$VERSION"

export PATH="$TOOLS/bin:$PATH" TOOLS WORK SIM VERSION
export PYTHONPATH="$PWD/gateway-plugin/e2e"

# The shell runs as PID 1 and reaps orphans. When it exits, the kernel kills everything else in the namespace.
exec unshare --net --mount --uts --ipc --pid --fork --kill-child --mount-proc \
  bash -c 'python3 -u gateway-plugin/deploy/check-kubernetes/check.py "$@"; exit $?' check "$@"
