#!/usr/bin/env bash
# `make dist`: builds the static programs once, and writes the archive, the wheel and their checksums to target/dist.
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/common.sh"

FEATURES=covey-gateway/kubernetes,covey-gateway/otel
target=$(rustc --print host-tuple)

[[ $target = *-linux-gnu ]] ||
  fail "packages are built on Linux with glibc, not on $target; see \"From source\" in gateway-plugin/docs/install.md"

# An explicit target keeps the flags away from build scripts and procedural macros, which cannot be linked statically.
options=(--locked --profile dist --target "$target" --target-dir "$root/target/dist-build")
flags=(-Ctarget-feature=+crt-static "-Clink-arg=$here/nss.c" "--remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=/cargo")
CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f'; echo "${flags[*]}")
export CARGO_ENCODED_RUSTFLAGS

if [ -e .git ]; then
  export COVEY_COMMIT=${COVEY_COMMIT:-$(git describe --always --abbrev=12 --exclude '*' --dirty)}
  # Not exported as SOURCE_DATE_EPOCH: each commit would then rebuild the C libraries and all crates that use them.
  committed=$(git log -1 --format=%ct)
fi

# The archive mirrors the repository's layout, so that the guides' links and commands work in both.
write_archive() {
  mkdir "$out/$name"
  cp -r "$out/bin" "$out/THIRD-PARTY-LICENSES.txt" "$out/$name"
  tar -c ./*.md mesh/PROTOCOL.md LICENSE sim/scenarios/examples gateway-plugin/{docs,ops,examples,dashboard/docs} \
    gateway-plugin/deploy/{Containerfile,compose/compose.yaml,helm,systemd/covey.service} | tar -x -C "$out/$name"

  # The image's non-root user must be able to run the binary, regardless of the builder's umask.
  chmod -R u=rwX,go=rX "$out/$name"
  tar -c -C "$out" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@${committed:-$(date +%s)}" "$name" |
    gzip -n > "$out/$name.tar.gz"
}

# Maturin can build only one package. It reuses the existing covey-sim build because the options are identical, and
# `covey` is added to the wheel as a script.
write_wheel() (
  mkdir -p "$out/wheel/data/scripts"
  cp "$here/pyproject.toml" LICENSE "$out/THIRD-PARTY-LICENSES.txt" "$out/wheel"
  cp "$here/wheel.md" "$out/wheel/README.md"
  cp "$out/bin/covey" "$out/wheel/data/scripts"

  cd "$out/wheel"
  "$root/target/tools/maturin/bin/maturin" build "${options[@]}" --out "$out" --compatibility manylinux_2_17
  rm -r "$out/wheel"
)

.ci/install maturin
cargo build "${options[@]}" -p covey-gateway --features "$FEATURES" --bins
# Build the simulator alone, as Maturin does, so that Cargo selects the same features for both.
cargo build "${options[@]}" -p covey-simulator-cli --bins

rm -rf "$out"
mkdir -p "$out/bin"
cp "target/dist-build/$target/dist/"{covey,covey-sim} "$out/bin"
python3 "$here/licenses.py" "$target" "$FEATURES" > "$out/THIRD-PARTY-LICENSES.txt"
write_archive
write_wheel
(cd "$out" && sha256sum -- *.tar.gz *.whl > SHA256SUMS)

"$out/bin/covey" --version
du -h target/dist/{*.tar.gz,*.whl,SHA256SUMS}
