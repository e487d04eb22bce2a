#!/usr/bin/env bash
# Usage: optimize.sh COVEY_LIVE [CARGO_OPTION...]
# `make optimized`: builds target/optimized/covey with profile-guided optimization. COVEY_LIVE generates the training
# traffic, and must come from `make benchmark-build`.
#
# A request runs through much more code than the CPU's instruction cache holds. A profile lets the compiler move the
# rarely used branches out of the way: https://doc.rust-lang.org/rustc/profile-guided-optimization.html
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/common.sh"

covey_live=$1
cargo_options=("${@:2}")
target=$(rustc --print host-tuple)
dir=$root/target/optimized

[[ $target = *-linux-* ]] || fail "the optimized gateway is built on Linux, not on $target; use \`make release\`"

# Builds the gateway with additional compiler flags, and copies it to the path in the first argument.
build() {
  local flags=(${CARGO_ENCODED_RUSTFLAGS:+"$CARGO_ENCODED_RUSTFLAGS"} "${@:2}")

  # An explicit target keeps the flags away from build scripts and procedural macros.
  CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f'; echo "${flags[*]}") \
    cargo build --locked --profile optimized --target "$target" --target-dir "$dir/build" \
    -p covey-gateway --bin covey "${cargo_options[@]}"
  install "$dir/build/$target/optimized/covey" "$1"
}

# llvm-profdata must match the compiler's LLVM version.
profdata=$(rustc --print target-libdir)/../bin/llvm-profdata
if ! [ -x "$profdata" ]; then
  .ci/install llvm || fail "llvm-profdata is missing; run \`rustup component add llvm-tools\`"
  profdata=$root/target/tools/llvm/bin/llvm-profdata
fi

echo "1/3: building a gateway that counts its branches"
build "$dir/covey-instrumented" -Cprofile-generate

# A gateway writes its counters when it exits, but the benchmark kills it. This wrapper turns the kill into SIGTERM.
cat > "$dir/covey-training" << END
#!/bin/sh
exec 9< "$dir/covey-instrumented"
flock --shared 9
setsid setpriv --pdeathsig TERM "$dir/covey-instrumented" "\$@" &
wait
END
chmod +x "$dir/covey-training"

echo "2/3: sending it requests"
rm -rf "$dir/profiles"
# Two gateways also exercise the mesh. The seed differs from that of `make cpu`.
LLVM_PROFILE_FILE=$dir/profiles/%p.profraw "$covey_live" cpu --covey "$dir/covey-training" \
  --methods covey --gateways 2 --runs 1 --requests 3000 --seed 1000 > /dev/null

# Each gateway holds the lock until it has exited.
flock --timeout 120 "$dir/covey-instrumented" true || fail "a gateway did not exit after the training"
[ -z "$(find "$dir/profiles" -empty)" ] || fail "a gateway wrote no counters to $dir/profiles"

# `--sparse` leaves out the functions that never ran, such as the tokenizer's. They would be compiled as cold code.
"$profdata" merge --sparse --output "$dir/profiles/merged" "$dir"/profiles/*.profraw

# Cargo notices a new profile only by its name.
profile=$dir/profiles/$(sha256sum < "$dir/profiles/merged" | cut -c 1-16).profdata
mv "$dir/profiles/merged" "$profile"

echo "3/3: building the optimized gateway"
build "$dir/covey" "-Cprofile-use=$profile" -Clink-arg=-Wl,-z,keep-text-section-prefix

echo "The gateway is target/optimized/covey."
