#!/usr/bin/env bash
# `make check-crates`: a dry run of publishing to crates.io, which builds each crate from its package alone.
# With ARGS=--no-verify, it builds nothing and checks only the packages' metadata and files.
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/common.sh"

CRATE_BYTES_MAX=1000000

# A separate directory keeps the packaged `covey` from replacing the one in target/debug.
export CARGO_TARGET_DIR=$root/target/crates
export CARGO_PROFILE_DEV_DEBUG=false

publishable_crates() {
  cargo metadata --no-deps --format-version 1 |
    python3 -c 'import json, sys; print(*(crate["name"] for crate in json.load(sys.stdin)["packages"] if crate["publish"] != []))'
}

# Fails if a package lacks a file, or the file is empty: CRATE, PATH.
require_file() {
  [ -n "$(tar -xzOf "$CARGO_TARGET_DIR/package/$1-$version.crate" "$1-$version/$2")" ] || fail "$1 has no $2"
}

names=$(publishable_crates)
read -ra crates <<< "$names"

# Cargo passes the crates through a temporary registry, and assumes that a published version never changes. Delete the
# previous run's sources and libraries, or Cargo would verify the packages against them.
for crate in "${crates[@]}"; do
  rm -rf "${CARGO_HOME:-$HOME/.cargo}"/registry/src/-*/"$crate-$version"
done
cargo clean --quiet "${crates[@]/#/--package=}"

# `--allow-dirty` lets this check run before a commit.
cargo publish --workspace --dry-run --locked --allow-dirty "$@"

# Unlike `cargo publish`, this command keeps the packages.
cargo package --quiet --no-verify --locked --allow-dirty "${crates[@]/#/--package=}"
require_file covey-dashboard dist/index.html
require_file covey-dashboard dist/assets/uplot-license.txt

for crate in "${crates[@]}"; do
  require_file "$crate" README.md
  require_file "$crate" LICENSE

  bytes=$(wc -c < "$CARGO_TARGET_DIR/package/$crate-$version.crate")
  ((bytes <= CRATE_BYTES_MAX)) || fail "$crate has $bytes bytes; check \`include\` in its Cargo.toml"
  echo "ok: $crate, $((bytes / 1000)) kB"
done
