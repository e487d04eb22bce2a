#!/usr/bin/env bash
# Part of `make check-dist`: follows docs/install.md, and runs the archive, the wheel and the image in containers.
# It uses a private network namespace and image store, so it leaves nothing behind on the host.
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/common.sh"

IMAGE_BYTES_MAX=60000000
image=localhost/covey:$version

if [ "${1:-}" != --isolated ]; then
  { [ "$(id -u)" = 0 ] && unshare --net ip link set lo up; } 2> /dev/null ||
    fail "the packages run in containers, which needs root, unshare and ip"
  hash buildah podman runc curl || fail "install buildah, podman, runc and curl"
  exec unshare --net "$here/check-packages.sh" --isolated
fi
ip link set lo up

# The containers' non-root users must be able to read the files.
umask 022
work=$(mktemp -d)
cd "$work"

clean_up() {
  local status=$?
  ((status == 0)) || tail -n 30 "$work"/*.log >&2 || true
  podman rm --all --force --time 0 > /dev/null || true
  jobs -p | xargs -r kill 2> /dev/null || true
  rm -rf "$work"
}

# These settings also work inside another container.
export CONTAINERS_STORAGE_CONF=$work/storage.conf CONTAINERS_CONF=$work/containers.conf BUILDAH_ISOLATION=chroot
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/images"\nrunroot = "%s/run"\n' "$work" "$work" > storage.conf
cat > containers.conf << EOF
[containers]
netns = "host"
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
tmp_dir = "$work/engine"
EOF
trap clean_up EXIT

# Usage: section PAGE HEADING. Prints the section's code blocks as a shell script. A block that starts with a file name
# in a comment becomes a command that writes that file.
section() {
  awk -v heading="$2" '
    /^```/ && is_block { if (is_file) print "EOF"; is_block = is_file = is_code = 0; next }
    /^```/ { is_block = 1; is_code = is_wanted && $0 == "```sh"; first = NR + 1; next }
    !is_block && /^##+ / && length($1) <= level { is_wanted = 0 }
    !is_block && /^##+ / && $0 == $1 " " heading { is_wanted = 1; level = length($1) }
    is_wanted && !is_code && NR == first && /^# [a-z]+\.[a-z]+$/ { print "cat > " $2 " << '\''EOF'\''"; is_file = 1 }
    is_code || is_file { print; found = 1 }
    END { exit !found }' "$root/$1" || fail "$1 has no commands under \"$2\""
}

# Usage: until_output TEXT COMMAND... Retries the command until its output contains the text.
until_output() {
  local text=$1 output
  shift
  for _ in {1..120}; do
    output=$("$@" 2>&1) || true
    [[ $output != *"$text"* ]] || return 0
    sleep 0.5
  done
  fail "\`$*\` did not print \"$text\": $output"
}

follow_guide() {
  local page=gateway-plugin/docs/install.md heading
  cp "$out"/{*.tar.gz,*.whl,SHA256SUMS} .
  {
    # Everything is already built, so stub out make and cargo. The stubs only validate targets, paths and features.
    cat << 'EOF'
make() { env -u MAKEFLAGS make --dry-run --directory "$REPOSITORY" "$@" > /dev/null; }
cargo() {
  [ "$1 $2 $3" = "install --locked --path" ] &&
    command cargo tree --offline --manifest-path "$REPOSITORY/$4/Cargo.toml" "${@:5}" > /dev/null
}
EOF
    while read -r heading; do
      section "$page" "$heading"
    done < <(awk '/^## / { heading = substr($0, 4) } /^```sh/ { print heading }' "$root/$page" | uniq)
  } > guide.sh
  REPOSITORY=$root PIP_DISABLE_PIP_VERSION_CHECK=1 bash -euxo pipefail guide.sh > guide.log 2>&1 ||
    fail "a command of $page"

  for program in covey covey-sim; do
    cmp "covey/bin/$program" "venv/bin/$program" || fail "the wheel and the archive have different builds of $program"
  done
  for file in deploy/helm/covey/Chart.yaml deploy/systemd/covey.service docs/install.md; do
    [ -s "covey/gateway-plugin/$file" ] || fail "the archive has no gateway-plugin/$file"
  done
  for component in glibc uplot kube opentelemetry tokio; do
    grep -q "^$component [0-9].*: " covey/THIRD-PARTY-LICENSES.txt || fail "the list of licences has no $component"
  done

  rm guide.log
  echo "ok: the commands of install.md"
}

# Writes a root file system with only the tools that the README's commands need.
write_tools() {
  local tool path
  mkdir -p tools/{usr/bin,tmp}
  chmod 1777 tools/tmp
  for tool in bash cat curl grep seq sleep; do
    path=$(type -P "$tool")
    cp "$path" tools/usr/bin
    ldd "$path" | grep -o '/[^ ]*' | xargs cp --parents --dereference --target-directory tools
  done
}

# Usage: check_readme LABEL FOLDER. Runs the README's mesh example with the binaries in the folder.
check_readme() {
  {
    declare -f fail until_output
    # Wait for the gateways to converge before `covey status`, as a human reader would.
    cat << 'EOF'
covey() {
  [ "$1" != status ] || until_output 'converged  2 gateways agree' command covey status
  command covey "$@"
}
EOF
    section README.md "One gateway" | grep '^covey-sim worker'
    section README.md "A mesh of two gateways"
    echo "until_output assets/ curl --silent http://127.0.0.1:9080/"
  } > readme.sh

  timeout 180 podman run --rm --user 1000 --read-only --tmpfs /tmp --workdir /tmp --env PATH=/opt/bin:/usr/bin \
    --volume "$work/$2:/opt/bin:ro" --volume "$work/readme.sh:/readme.sh:ro" \
    --rootfs "$work/tools" bash -euo pipefail /readme.sh > readme.log 2>&1 || fail "the README's gateways from the $1"
  grep -q '"cached_tokens":960' readme.log || fail "the second request of the README was no cache hit"
  rm readme.log
  echo "ok: the README's mesh from the $1, with the dashboard, without Rust, npm or CA certificates"
}

check_image() {
  local bytes user shown
  "$root/$here/image.sh" > /dev/null
  read -r bytes user < <(podman image inspect --format '{{.Size}} {{.Config.User}}' "$image")
  ((bytes <= IMAGE_BYTES_MAX)) || fail "the image has $bytes bytes, more than $IMAGE_BYTES_MAX"
  [ "$user" = 65532:65532 ] || fail "the user of the image is \"$user\""

  shown=$(podman run --rm "$image" --version)
  [[ $shown =~ ^"covey $version (commit "[0-9a-f]{12}(-dirty)?", wire versions "[0-9]+" to "[0-9]+")"$ ]] ||
    fail "--version prints $shown"

  # The image has no C library, so only a static program starts in it.
  [ "$(podman run --rm --volume "$work/covey/bin:/opt:ro" --entrypoint /opt/covey-sim "$image" --version)" = "covey-sim ${shown#covey }" ] ||
    fail "covey-sim does not print the same version in the image"
  until_output 'https needs CA certificates' podman run --rm "$image" gateway --worker https://127.0.0.1:8001
  echo "ok: the image has $((bytes / 1000000)) MB and runs as $user: $shown"
}

# Starts gateway number $1 in the image. The other arguments are passed to podman.
start_gateway() {
  podman run --read-only --cap-drop all --volume "$work/names:/etc/covey:ro" --volume "$work/names/resolv.conf:/etc/resolv.conf:ro" \
    --add-host in-hosts.test:127.0.0.1 "${@:2}" "$image" gateway --config /etc/covey/covey.toml --mesh-name "g$1" \
    --listen "127.0.0.1:808$1" --admin-listen "127.0.0.1:908$1" --mesh-listen "127.0.0.1:708$1" > "g$1.log" 2>&1 &
}

check_names() {
  mkdir names
  printf 'nameserver 127.0.0.53\nsearch covey.test\n' > names/resolv.conf
  # These NSS modules belong to the host's C library. The static binaries must resolve names without them.
  echo 'hosts: mdns4_minimal [NOTFOUND=return] myhostname resolve' > names/nsswitch.conf
  head -c 32 /dev/urandom | base64 > names/mesh.secret
  cat > names/covey.toml << 'EOF'
workers = [{ url = "http://worker.covey.test:8001" }, { url = "http://in-hosts.test:8002" }]
mesh = { secret_file = "/etc/covey/mesh.secret", seeds = ["seed:7080"] }
traces = { endpoint = "http://collector.covey.test:4318" }
EOF
  printf 'workers = [{ url = "http://vllm:8000", discover = "endpoints" }]\n' > names/kubernetes.toml
  chmod 600 names/mesh.secret
  chown 65532 names/mesh.secret

  python3 "$root/$here/dns.py" &
  for n in 1 2; do
    covey/bin/covey-sim worker --model "m$n" --listen "127.0.0.1:800$n" > "w$n.log" 2>&1 &
  done
  start_gateway 0
  start_gateway 1 --volume "$work/names/nsswitch.conf:/etc/nsswitch.conf:ro"
  until_output 'converged  2 gateways agree' covey/bin/covey status --admin 127.0.0.1:9081

  for port in 8080 8081; do
    for model in m1 m2; do
      until_output '"usage"' curl --silent --noproxy '*' --json "{\"model\": \"$model\", \"prompt\": \"a\"}" "http://127.0.0.1:$port/v1/completions"
    done
  done
  podman run --rm --volume "$work/names:/etc/covey:ro" "$image" gateway --check /etc/covey/kubernetes.toml > kubernetes.log 2>&1 ||
    fail "the image does not accept workers in Kubernetes"
  echo "ok: the image resolves seeds and workers through DNS and /etc/hosts, and accepts the settings of OpenTelemetry and Kubernetes"
}

follow_guide
write_tools
check_readme archive covey/bin
check_readme wheel venv/bin
check_image
check_names
