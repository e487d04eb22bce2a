# The prelude of each page's test script. It stubs out programs that test machines lack, or that take minutes to run.
# REPOSITORY is the directory of the workspace. This file works with bash 3.2.

set -Eeuo pipefail
trap 'echo "FAILED: $BASH_COMMAND" >&2; [ ! -f printed.txt ] || cat printed.txt >&2' ERR
export COVEY_ADMIN=127.0.0.1:9080

# Waits until a query succeeds and prints a line that matches: REGEX COMMAND...
await() {
  local deadline=$((SECONDS + 120))
  until "${@:2}" > awaited.txt 2>&1 && grep -qE "$1" awaited.txt; do
    ((SECONDS < deadline)) || { cat awaited.txt; echo "still waiting for: $*"; return 1; } >&2
    sleep 0.25
  done
}

# Waits until a gateway has recorded a placement: ADMIN_ADDRESS.
await_placement() {
  await '^covey_mesh_blocks [1-9]' curl "http://$1/metrics"
}

# Waits until the engine that was started last responds. Its command writes its addresses to engine.txt, in one line.
await_engine() {
  local address
  await . cat engine.txt
  for address in $(cat engine.txt); do await . curl "http://$address/v1/models"; done
  rm engine.txt
}

# Checks that printed.txt has each line of the input. Ignores the widths of columns, and the matches of a REGEX.
compare() {
  local normal="s/ +/ /g; s/ $//; s#${1:-^$}##g; /^$/d"
  cat printed.txt
  if ! grep -q '^NOT RUN: ' printed.txt; then
    sed -E "$normal" printed.txt > normal.txt
    if sed -E "$normal" | grep -vxFf normal.txt | sed 's/^/NOT PRINTED: /'; then exit 1; fi
  fi
  rm printed.txt
}

# Models are not downloaded.
# An HTTP error fails the test. Commands that already use `--retry` get extra time, because test machines can be slow.
curl() {
  if [[ $1 = --retry ]]; then set -- "$@" --retry 120 --retry-delay 1; fi
  if [[ $* = *" --output model.gguf https://"* ]]; then ln -s "${COVEY_GGUF:-/dev/null}" model.gguf; return; fi
  command curl --silent --show-error --fail-with-body "$@"
}

# Simulations and benchmarks take minutes, so only their options are checked. `make check-guides` runs the scenarios.
covey-sim() {
  case "$*" in
    worker*)
      sed -E 's/.*--listen ([^ ]+).*/\1/' <<< "$*" > engine.txt
      command covey-sim "$@"
      ;;
    --completions* | play* | "run --example" | "run --seed"* | "run seed-"*) command covey-sim "$@" ;;
    *)
      if [[ -n ${COVEY_FULL:-} && $* =~ ^(run|plan)\ fleet.toml ]]; then
        command covey-sim "$@"
      else
        command covey-sim "$@" --help > /dev/null
        echo "NOT RUN: covey-sim $*"
      fi
      ;;
  esac
}

# Checks that the target exists, and the options of the benchmark that it starts.
make() {
  local recipe arguments
  recipe=$(env -u ARGS -u MAKEFLAGS -u MAKELEVEL make --dry-run --directory "$REPOSITORY" "$@")
  [[ $recipe != *".ci/check "* ]] || grep -q "^${1//-/_}()" "$REPOSITORY/.ci/check"
  while read -r arguments; do
    eval "covey-sim $arguments"
  done < <(sed -n '/python3/!s/.*covey-sim" //p' <<< "$recipe")

  # The benchmarks are built only with FEATURES=full, as in `make check`.
  command -v covey-live > /dev/null || return 0
  while read -r arguments; do
    eval "covey-live $arguments --help" > /dev/null
  done < <(sed -n 's/.*covey-live" //p' <<< "$recipe")
}

# Checks that the packages exist. Instead of the library's example, it starts a gateway with the same addresses.
cargo() {
  local package arguments="$*"
  for package in $(grep -o -- '-p [a-z-]*' <<< "$arguments" | cut -c 4-); do
    grep -q "^name = \"$package\"$" "$REPOSITORY/Cargo.lock"
  done
  [[ $arguments != *"--example proxy -- "* ]] || proxy ${arguments##* -- }
}

proxy() {
  covey gateway --listen "$1" --admin-listen 127.0.0.1:0 --worker "$2"
}

vllm() {
  [ "$1" = serve ]
  engine 8000 "--port --served-model-name --enable-prompt-tokens-details --kv-events-config --data-parallel-size --enable-lora
    --lora-modules --kv-transfer-config --shutdown-timeout" "${@:2}"
}

# Runs a page's script with the real OpenAI SDK, or starts the engine model in place of SGLang.
python3() {
  if [[ $1 = *.py ]]; then "$REPOSITORY/.ci/install" openai -- python3 "$@"; return; fi
  [ "$1 $2 $3" = "-m sglang.launch_server --model-path" ]
  engine 9999 "--host --port --enable-cache-report --enable-metrics --kv-events-config" "${@:4}"
}

trtllm-serve() {
  engine 8000 "--host --port --config" "$@"
}

# `make check-llama-cpp` has the real program, and its model in COVEY_GGUF.
llama-server() {
  [ "$1 $3 $5 ${*:7}" = "--model --alias --port --metrics" ]
  echo "127.0.0.1:$6" > engine.txt
  if [[ -n ${COVEY_GGUF:-} ]]; then
    # By default, the idle threads of one server would take the cores of the others.
    OMP_WAIT_POLICY=passive command llama-server "$@"
  else
    command covey-sim worker --model "$4" --listen "127.0.0.1:$6"
  fi
}

# `make check-aiperf` has the real programs.
if [[ -z ${COVEY_AIPERF:-} ]]; then
  aiperf() { echo "NOT RUN: aiperf $*"; }
  haproxy() { sleep 900; }
fi

# Starts the engine model with the options of an engine: default port, supported options, model, options.
engine() {
  local port=$1 supported=$2 arguments=(--model "$3") events hosts host
  shift 3
  while (($#)); do
    [[ " ${supported//$'\n'/ } " = *" $1 "* ]] || { echo "unknown option of the engine: $1" >&2; return 2; }
    case $1 in
      --enable-*) shift; continue ;;
      --port) port=$2 ;;
      --served-model-name) arguments+=(--model "$2") ;;
      --data-parallel-size | --shutdown-timeout) arguments+=("$1" "$2") ;;
      --kv-events-config | --config)
        events=$(if [[ $1 = --config ]]; then cat "$2"; else echo "$2"; fi)
        arguments+=(--kv-events "$(endpoint endpoint "$events")" --replay "$(endpoint replay_endpoint "$events")")
        ;;
    esac
    shift 2
  done
  # A reader runs the command on each host that the page names with this port.
  hosts=$(grep -oE "http://127\.0\.0\.[0-9]+:$port" "$0" | tr -d / | cut -d : -f 2 | sort -u || echo 127.0.0.1)
  for host in $hosts; do
    command covey-sim worker --listen "$host:$port" "${arguments[@]/127.0.0.1/$host}" &
  done
  echo $(printf "%s:$port " $hosts) > engine.txt
  wait $!
}

# Returns the value of a key in JSON or YAML.
endpoint() {
  sed -nE "s/.*(^|[^_a-z])$1\"?: *\"([^\"]*)\".*/\2/p" <<< "$2"
}

# Creates a tokenizer with one token instead of downloading one.
hf() {
  [ "$1" = download ]
  mkdir -p "${*: -1}"
  echo '{"version": "1.0", "added_tokens": [], "model": {"type": "WordLevel", "vocab": {"a": 0}, "unk_token": "a"}}' \
    > "${*: -1}/tokenizer.json"
}

# Fails if a background process has exited.
finish() {
  jobs > jobs.txt
  ! grep -E 'Exit|Done' jobs.txt
}
