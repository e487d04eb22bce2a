# Variables and functions shared by the scripts in this folder. Sourcing this file changes to the repository root.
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
