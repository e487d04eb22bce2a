#!/usr/bin/env bash
# Installs Kubernetes into target/, and runs check.py in namespaces of its own, so that no process, address or mount remains.
#
# IMAGE: an image in buildah's storage. Default: `make image` builds it.
# SIM: the program covey-sim, for the workers. Default: that of `make dist`.
set -euo pipefail
cd "$(dirname "$0")/../../.."

PINS="kubernetes-server=1.34.3 kubernetes-node=1.34.3 kubernetes-client=1.34.3 kubernetes-helm=4.2.0 etcd=3.4.16 coredns=1.8.4 runc=1.4.1 cni-plugins=1.3.0 jq=1"
TOOLS="$PWD/target/kubernetes-tools"
WORK="$PWD/target/kubernetes"

skip() {
  echo "SKIPPED: check-kubernetes ($1)"
  if [ -n "${CI:-}" ]; then echo "CI is set, so a missing tool is a failure" >&2; exit 1; fi
  exit 0
}

# conda-forge has no containerd. Debian's package is only unpacked, because installing it would start a service.
install_tools() {
  rm -rf "$TOOLS" && read -ra pins <<< "$PINS" &&
    micromamba create --quiet --yes --prefix "$TOOLS" --override-channels --channel conda-forge "${pins[@]}" &&
    (cd "$TOOLS" && apt-get download containerd && dpkg --extract containerd_*.deb .) &&
    echo "$PINS" > "$TOOLS/pins"
}

unshare --net --mount --pid --fork true 2> /dev/null || skip "it needs root, to create namespaces"
for tool in buildah curl ip iptables openssl python3; do
  command -v "$tool" > /dev/null || skip "$tool is missing; on Debian: apt-get install buildah curl iproute2 iptables openssl python3"
done
if [ "$(cat "$TOOLS/pins" 2> /dev/null)" != "$PINS" ]; then
  command -v micromamba > /dev/null || skip "it installs Kubernetes with micromamba: https://mamba.readthedocs.io"
  echo "installing Kubernetes from conda-forge and containerd from Debian into target/kubernetes-tools (once: 1 GB of disk)"
  mkdir -p target
  install_tools > "$TOOLS.log" 2>&1 || { tail -n 3 "$TOOLS.log"; skip "the installation needs conda-forge, and apt-get after apt-get update"; }
fi

VERSION=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
[ -n "${IMAGE:-}" ] || make --no-print-directory image
SIM=$(realpath "${SIM:-target/dist/bin/covey-sim}")
rm -rf "$WORK" && mkdir -p "$WORK"
buildah push --quiet "${IMAGE:-localhost/covey:$VERSION}" "docker-archive:$WORK/covey.tar:localhost/covey:$VERSION"

export PATH="$TOOLS/bin:$TOOLS/usr/bin:$PATH" TOOLS WORK SIM VERSION
# The shell is process 1, and reaps orphans. When it exits, the kernel ends all other processes.
exec unshare --net --mount --uts --ipc --pid --fork --kill-child --mount-proc \
  bash -c 'python3 -u gateway-plugin/deploy/check-kubernetes/check.py "$@"; exit $?' check "$@"
