#!/usr/bin/env bash
# Usage: build.sh [--debug] [CARGO_OPTION...], or `make smg`.
# Builds SMG with Covey into target/smg. It downloads the published crate, and applies smg.patch to it.
set -euo pipefail
cd "$(dirname "$0")"

version=1.13.0
checksum=d762d371465555f1b9556a083f906e83ba16429f1c2f45fff34a76a122783994
target=$(cd ../../.. && pwd)/target/smg

fail() {
  echo "FAILED: $1" >&2
  exit 1
}

unpack() {
  local archive=$target/smg-$version.crate
  mkdir -p "$target"
  curl --fail --silent --show-error --location --output "$archive" "https://static.crates.io/crates/smg/smg-$version.crate"

  # The patch has no context lines, so it would apply to a different source without complaint.
  [ "$(openssl dgst -sha256 -r "$archive" | cut -d ' ' -f 1)" = $checksum ] || fail "$archive is not SMG $version"

  rm -rf upstream
  mkdir upstream
  tar -xzf "$archive" -C upstream --strip-components 1
  patch --silent --directory upstream --strip 1 < smg.patch
  cp smg.patch upstream/applied.patch
}

packages="On Debian or Ubuntu: apt-get install protobuf-compiler libprotobuf-dev libssl-dev pkg-config g++"
command -v "${PROTOC:-protoc}" > /dev/null || fail "SMG needs protoc. $packages"
[ "$(uname)" != Linux ] || pkg-config --exists openssl || fail "SMG needs OpenSSL's headers. $packages"

profile=release folder=release
if [ "${1:-}" = --debug ]; then
  profile=dev folder=debug
  shift
fi

cmp --silent smg.patch upstream/applied.patch || unpack

# SMG declares a newer Rust version than it needs.
cargo build --profile $profile --ignore-rust-version --target-dir "$target" "$@"
echo "To run it in mesh mode: COVEY_CONFIG=covey.toml $target/$folder/smg --worker-urls URL..."
