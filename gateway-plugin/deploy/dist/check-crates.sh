#!/usr/bin/env bash
# Part of `make check-dist`: packages the library crates, and builds each from its package alone.
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/common.sh"

CRATES=(covey-{crdt,mesh,mesh-net,prompt,events,router} covey)
CRATE_BYTES_MAX=1000000
target=${CARGO_TARGET_DIR:-target}

# Cargo passes these crates through a temporary registry, and assumes that a published version never changes. Delete the
# previous run's sources and libraries, or Cargo would verify the packages against them.
rm -rf "${CARGO_HOME:-$HOME/.cargo}"/registry/src/-*/covey-{crdt,mesh,mesh-net,prompt,events,router}-"$version"
for sources in "$target"/debug/deps/covey_{crdt,mesh,mesh_net,prompt,events,router}-*.d; do
  if grep -qs /registry/src/- "$sources"; then
    rm -f "$target/debug/deps/lib$(basename "$sources" .d)".{rlib,rmeta}
  fi
done

cargo package --locked --allow-dirty "${CRATES[@]/#/--package=}"
for crate in "${CRATES[@]}"; do
  file=$target/package/$crate-$version.crate
  for needed in README.md LICENSE; do
    [ -n "$(tar -xzOf "$file" "$crate-$version/$needed")" ] || fail "$file has no $needed"
  done

  bytes=$(stat -c %s "$file")
  ((bytes <= CRATE_BYTES_MAX)) || fail "$file has $bytes bytes; check \`include\` in its Cargo.toml"
  echo "ok: $crate, $((bytes / 1000)) kB"
done
