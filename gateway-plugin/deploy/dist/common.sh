# Names and functions of the scripts in this folder. Changes to the root of the repository.
# shellcheck shell=bash disable=SC2034
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."

root=$PWD
here=gateway-plugin/deploy/dist
out=$root/target/dist
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
name=covey-$version-$(uname -m)-linux

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

skip() {
  echo "SKIPPED: $*"
  [ -z "${CI:-}" ] || fail "CI is set, so a missing tool is a failure"
  exit 0
}

# Installs the Debian packages of the same names as missing programs, if this user may. Returns whether all programs exist.
has_programs() {
  if ! hash "$@" 2> /dev/null && [ "$(id -u)" = 0 ] && hash apt-get 2> /dev/null; then
    echo "installing Debian's $* (once)"
    { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"; } > /dev/null 2>&1 || true
  fi
  hash "$@" 2> /dev/null
}
