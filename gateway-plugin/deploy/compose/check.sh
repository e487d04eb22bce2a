#!/usr/bin/env bash
# Usage: check.sh DIRECTORY, or `make check-compose`. DIRECTORY contains the covey and covey-sim binaries.
#
# Follows the commands at the top of compose.yaml, with Docker Compose and with Podman as the engine. It uses private
# namespaces and a private image store, so it leaves nothing behind on the host.
set -Eeuo pipefail
here=$(realpath "$(dirname "$0")")
programs=$(realpath "$1")

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

if [ "${2:-}" != --isolated ]; then
  unshare --net --mount --pid --fork true 2> /dev/null || fail "it needs root, to create namespaces"
  hash buildah podman runc ip iptables openssl ||
    fail "install buildah, podman, runc, netavark, aardvark-dns, iproute2, iptables and openssl"
  hash docker-compose || fail "put Docker Compose 2 or newer on the PATH, as docker-compose"

  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  # The script runs as PID 1. When it exits, the kernel kills everything else in the namespace.
  (cd "$work" && unshare --net --mount --pid --fork --kill-child --mount-proc "$here/check.sh" "$programs" --isolated)
  exit
fi

# An ordinary user owns the files. It is neither root nor the image's user.
user=1234
export PATH=$programs:$PATH COVEY_USER=$user
chmod 755 .
mount -t tmpfs tmpfs /run
ip link set lo up
ip address add 10.0.0.10/24 dev lo

export CONTAINERS_STORAGE_CONF=$PWD/storage.conf CONTAINERS_CONF=$PWD/containers.conf DOCKER_HOST=unix:///run/podman.sock
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/images"\nrunroot = "/run/images"\n' "$PWD" > storage.conf
cat > containers.conf << END
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[network]
network_backend = "netavark"
network_config_dir = "$PWD/networks"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
tmp_dir = "/run/engine"
END

# Usage: until_output REGEX COMMAND... Retries the command until its output matches.
until_output() {
  local output
  for _ in {1..60}; do
    output=$("${@:2}" 2>&1) || true
    [[ ! $output =~ $1 ]] || return 0
    sleep 0.5
  done
  docker-compose logs --tail 20 >&2
  fail "\`${*:2}\` did not print \"$1\": $output"
}

in_gateway() { docker-compose exec -T covey covey "$@"; }

start_mesh() {
  docker-compose --progress quiet up --detach
  until_output 'converged  3 gateways agree' in_gateway status
}

# The image is the real one, plus the shared libraries that a debug binary needs.
mkdir -p context/{bin,libraries}
cp "$programs/covey" context/bin
touch context/{LICENSE,THIRD-PARTY-LICENSES.txt}
ldd "$programs/covey" | grep -o '/[^ ]*' | xargs cp --parents --dereference --target-directory context/libraries
echo 'COPY libraries /' | cat "$here/../Containerfile" - > context/Containerfile
buildah build --quiet --isolation chroot --tag localhost/covey context > /dev/null

podman system service --time 0 "$DOCKER_HOST" 2> podman.log &
covey-sim worker --listen 0.0.0.0:8000 > worker.log 2>&1 &

mkdir project
cd project
cp "$here/compose.yaml" .
eval "$(sed -n 's/^#   //p' compose.yaml | grep -v 'docker compose')"
printf '[engines]\nallowed_networks = ["10.0.0.0/24"]\n' >> config/covey.toml
chown -R "$user" .
until_output 'Version' podman --url "$DOCKER_HOST" version

start_mesh
[[ $(in_gateway gateway --check /etc/covey/covey.toml 2>&1) != *state_dir* ]] || fail "--check warns about state_dir"
echo "ok: the commands in compose.yaml start a mesh"

address=$(podman --url "$DOCKER_HOST" inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' \
  "$(docker-compose ps --quiet | head -n 1)")
until_output 'covey_gateway_requests_in_flight' curl --silent "http://$address:9180/metrics"
echo "ok: the metrics port can be scraped in the project's network"

until_output '10.0.0.10:8000 +up' in_gateway workers list
in_gateway workers drain http://10.0.0.10:8000 --token-file /etc/covey/admin.token > /dev/null
in_gateway workers add extra=http://10.0.0.12:8000 --token-file /etc/covey/admin.token > /dev/null
until_output 'extra +up' in_gateway workers list

for stop in down kill; do
  docker-compose --progress quiet "$stop"
  docker-compose --progress quiet down --volumes
  start_mesh
  until_output '10.0.0.10:8000 +drained' in_gateway workers list
  until_output 'extra +up' in_gateway workers list
  echo "ok: a drain and an added worker survive \`docker compose $stop\`"
done
docker-compose --progress quiet down
