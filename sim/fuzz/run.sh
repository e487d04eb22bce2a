#!/usr/bin/env bash
# Runs fuzz targets one after the other: run.sh MINUTES [TARGET...]. `make fuzz` installs cargo-fuzz and calls this.
# The corpus of each target grows in target/fuzz/corpus. Inputs that fail are written to target/fuzz/failed.
set -euo pipefail
cd "$(dirname "$0")/../.."

seconds=$(($1 * 60))
shift
out=${CARGO_TARGET_DIR:-$PWD/target}/fuzz
# Sanitizers need a nightly compiler, and the project has no unsafe code. `--cfg fuzzing` would change the behaviour of dependencies.
options=(--fuzz-dir sim/fuzz --target-dir "$out" --dev --sanitizer none --no-cfg-fuzzing)

# Prints the source paths of the decoder that a target fuzzes.
sources() {
  case $1 in
    edit) echo gateway-plugin/gateway/src/proxy/rules.rs ;;
    ext_proc) echo gateway-plugin/gateway/src/picker gateway-plugin/gateway/src/http/headers.rs ;;
    kv_events) echo gateway-plugin/events/src/decode.rs ;;
    mesh) echo mesh/src/wire/mod.rs ;;
    path) echo gateway-plugin/gateway/src/http/routes.rs ;;
    probes) echo gateway-plugin/src/runtime/probes ;;
    request | tokenizer) echo gateway-plugin/prompt/src/request ;;
    response) echo gateway-plugin/prompt/src/response ;;
    zmtp) echo gateway-plugin/events/src/zmtp.rs ;;
  esac
}

# Prints a target's fuzzing dictionary: the string literals in its decoder, plus JSON and numeric edge cases.
dictionary() {
  grep -rhoE '"[A-Za-z_/:][A-Za-z0-9_/:.-]{1,50}"' $(sources "$1") | sort -u
  printf '"%s"\n' null true false '[]' '{}' -1 1e999 NaN 4294967296 18446744073709551615 '\\u0000' '\\ud83d' '\\\"' '\xfe\xfd\xfc'
  # These help to build JSON inside strings. serde_json parses the string under the last one again.
  printf '"%s"\n' '\\u0022' '\\u005c' '[[[[[[[[' ']]]]]]]]' '{\"$serde_json::private::RawValue\":\"'
}

cargo fuzz build "${options[@]}"
failed=()
for target in ${*:-$(cargo fuzz list --fuzz-dir sim/fuzz)}; do
  export COVEY_FUZZ_CORPUS=$out/corpus/$target
  mkdir -p "$COVEY_FUZZ_CORPUS" "$out/failed"
  dictionary "$target" > "$out/$target.dict"
  log=$out/$target.log
  if cargo fuzz run "${options[@]}" "$target" "$COVEY_FUZZ_CORPUS" -- -max_total_time="$seconds" -max_len=8192 -timeout=10 \
    -rss_limit_mb=1024 -dict="$out/$target.dict" -artifact_prefix="$out/failed/$target-" > "$log" 2>&1; then
    printf '%-10s %s\n' "$target" "$(sed -nE 's/^#([0-9]+)\s+DONE +cov: ([0-9]+).*/\1 inputs, \2 edges covered/p' "$log")"
  else
    echo "$target FAILED (see $log):"
    grep -A 3 -E 'panicked at|ERROR: libFuzzer|Test unit written' "$log" | cut -c 1-200 || tail "$log"
    failed+=("$target")
  fi
done
[ ${#failed[@]} = 0 ] || {
  echo "FAILED: ${failed[*]}" >&2
  exit 1
}
