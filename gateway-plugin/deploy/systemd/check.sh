#!/usr/bin/env bash
# Usage: check.sh DIRECTORY, or `make check-systemd`. DIRECTORY contains the covey and covey-sim binaries.
#
# Validates covey.service with systemd-analyze. Then boots systemd in a container, which shares the host's /usr and has
# no network, and runs container.sh there.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
docs=$here/../../docs
programs=$(realpath "$1")
work=$(mktemp -d)
cgroups=()

clean_up() {
  rm -rf "$work"
  for group in "${cgroups[@]}"; do
    find "$group" -depth -type d -delete
  done
}
trap clean_up EXIT

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

unit() { sed -n "s/^$1=//p" "$here/covey.service"; }
default() { sed -nE "s/^$1 = \"?([^\" ]*).*/\1/p" "$docs/covey.toml"; }
microseconds() { LC_ALL=C systemd-analyze timespan "$1" | sed -nE 's/.*s: ([0-9]+)$/\1/p'; }

command -v systemd-analyze > /dev/null || fail "systemd-analyze is missing"

# `systemd-analyze verify` requires the binary to exist. It only warns about unknown keys, so check its output too.
sed "s|=covey gateway|=$programs/covey gateway|" "$here/covey.service" > "$work/covey.service"
if ! problems=$(systemd-analyze verify "$work/covey.service" 2>&1) || [[ $problems = *covey.service* ]]; then
  fail "$problems"
fi
systemd-analyze security --offline=true --threshold=20 "$work/covey.service" | tail -n 1 ||
  fail "the exposure is above 2.0"

(($(microseconds "$(unit TimeoutStopSec)") > $(microseconds "$(default drain_delay) $(default drain_timeout)"))) ||
  fail "TimeoutStopSec is below limits.drain_delay + limits.drain_timeout"
(($(unit LimitNOFILE) > $(default connections) + $(default requests))) ||
  fail "LimitNOFILE is below limits.connections + limits.requests"

if [[ $(id -u) != 0 ]] || ! type systemd-nspawn ip curl > /dev/null 2>&1; then
  fail "running the unit (it needs root, and Debian's packages systemd-container, iproute2 and curl)"
fi

root=$work/root
mkdir -p "$root"/{usr,etc/systemd/system,check}
for name in bin sbin lib lib64; do
  ln -s "usr/$name" "$root/$name"
done
cp -L /etc/os-release "$root/etc/"
echo 'root:x:0:0::/root:/bin/bash' > "$root/etc/passwd"
echo 'root:x:0:' > "$root/etc/group"
# Without a machine ID, systemd would treat this as a first boot and enable all the host's services.
systemd-id128 new > "$root/etc/machine-id"
cp "$here"/{covey.service,container.sh} "$root/check/"
cp "$docs"/{gateways,mesh-mode}.md "$root/check/"
cat > "$root/etc/systemd/system/check.service" << 'END'
[Unit]
SuccessAction=exit-force
FailureAction=exit-force
[Service]
Type=oneshot
WorkingDirectory=/check
ExecStart=bash container.sh
StandardOutput=file:/check/output
END

options=(--quiet --register=no --private-network --console=read-only)
options+=(--directory "$root" --bind-ro /usr --bind-ro "$programs:/usr/local/bin")

# Without systemd on the host, nothing creates a control group for the container.
if ! [[ -d /run/systemd/system ]]; then
  options+=(--keep-unit)
  for tree in /sys/fs/cgroup{,/unified,/systemd}; do
    if [[ -f $tree/cgroup.procs ]]; then
      cgroups+=("$tree/covey-check-$$")
    fi
  done
fi
(
  for group in "${cgroups[@]}"; do
    mkdir "$group" && echo "$BASHPID" > "$group/cgroup.procs"
  done
  exec timeout --kill-after 20 300 systemd-nspawn "${options[@]}" --boot systemd.unit=check.service
) > "$work/console" 2>&1 < /dev/null || true

cat "$root/check/output" || cat "$work/console"
[[ -f $root/check/passed ]] || fail "the unit does not work"
