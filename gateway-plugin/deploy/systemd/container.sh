#!/usr/bin/env bash
# Runs inside the container that check.sh boots. Installs the unit as gateways.md describes, and then tests reloads,
# secret rotation, graceful shutdown and restarts.
set -Eeuo pipefail
trap 'echo "FAILED: $BASH_COMMAND"; journalctl --no-pager -u covey | tail -n 30' ERR

# Usage: blocks HEADING LANGUAGE. Prints the matching code blocks from gateways.md.
blocks() { sed -n "/^## $1\$/,/^## /p" gateways.md | sed -n "/^\`\`\`$2\$/,/^\`\`\`\$/p" | grep -v '^```'; }

eventually() {
  for _ in {1..120}; do
    "$@" > last 2>&1 && return
    sleep 0.5
  done
  cat last
  return 1
}

prints() { [[ $("${@:2}") =~ $1 ]]; }
pid() { systemctl show --value --property MainPID covey; }
request() { curl --silent --show-error --fail http://10.0.0.1:8080/v1/completions --json "{\"prompt\": \"Hello\", $1}"; }

ip address add 10.0.0.1/24 dev lo
covey-sim worker --listen 0.0.0.0:8000 --decode-step-ms 20 > /dev/null 2>&1 &
eval "$(grep -m 1 '^covey init' mesh-mode.md)"
eval "$(blocks systemd sh)"
eventually request '"max_tokens": 1'
first=$(pid)
[[ $(stat -c %u "/proc/$first") != 0 ]]
grep -q '^Seccomp:.2' "/proc/$first/status"
prints 'process_resident_memory_bytes [1-9]' curl --silent http://10.0.0.1:9180/metrics
echo "ok: the commands of the page start a gateway without privileges"

echo 'nonsense = 1' >> /etc/covey/covey.toml
if systemctl reload covey 2> /dev/null; then
  false
fi
printf '\n[aliases]\nother = "demo"\n' | cat covey.toml - > /etc/covey/covey.toml
systemctl reload covey
eventually request '"max_tokens": 1, "model": "other"'
echo "ok: a reload applies a valid file, and fails with an invalid one"

# The peer knows only the new secret, so it can join only if the running gateway has reloaded the file.
for step in accept present revoke; do covey rotate-secret "$step" > /dev/null; done
install -m 640 -g covey-config mesh.secret /etc/covey/new
mv /etc/covey/new /etc/covey/mesh.secret
cp /etc/covey/covey.toml .
covey gateway --config covey.toml --mesh-name peer --mesh-listen 10.0.0.2:7081 \
  --listen 127.0.0.1:8081 --admin-listen 127.0.0.1:9081 --metrics-listen 127.0.0.1:9181 > /dev/null 2>&1 &
eventually prints '2 gateways agree' covey status
[[ $(pid) = "$first" ]]
kill -INT $! && wait $!
echo "ok: a new secret is used without a restart"

covey workers drain w1 > /dev/null
# This response outlasts limits.drain_delay.
request '"max_tokens": 500' > response &
eventually prints $'\ncovey_gateway_requests_in_flight 1' curl --silent http://127.0.0.1:9080/metrics
systemctl stop covey
wait $!
prints '^success$' systemctl show --value --property Result covey
echo "ok: a stop completes the request in flight"

systemctl start covey
eventually prints 'w1 +drained' covey workers list
echo "ok: a drained worker stays drained after a restart"

grep -q '^state_dir = ' /etc/covey/covey.toml
[[ -s /var/lib/covey/replica && ! -e /etc/covey/state ]]
[[ $(journalctl --no-pager -u covey) != *'cannot write to state_dir'* ]]
echo "ok: the unit's state directory overrides the one from covey init, also in the check before a reload"

eventually curl --silent --fail http://127.0.0.1:9080/readyz
covey workers drain w2 > /dev/null
systemctl kill --signal KILL covey
eventually prints '^1$' systemctl show --value --property NRestarts covey
eventually prints 'w2 +drained' covey workers list
eventually covey workers add w2
eventually request '"max_tokens": 1'
echo "ok: a killed gateway is restarted, and keeps a drain"
touch passed
