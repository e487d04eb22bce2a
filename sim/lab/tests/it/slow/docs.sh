# Start of the script of each page: replaces programs that are missing on test machines or take minutes.
# REPOSITORY is the directory of the workspace, and PAGE the file of the page.

set -E
trap 'echo "FAILED: $BASH_COMMAND" >&2' ERR
export COVEY_ADMIN=127.0.0.1:9080

# Gateways need a moment until they are ready. Readers need one, too, for the next command.
covey() {
  if [[ $1 = gateway || $1 = picker || $1 = indexer ]]; then
    # In the background, `$!` must be the gateway, so that a page can send it a signal.
    [[ $BASHPID = "$$" ]] || exec covey "$@"
    command covey "$@"
    return
  fi
  for _ in {1..60}; do
    command covey "$@" && return
    sleep 0.5
  done
  return 1
}

curl() {
  command curl --silent --show-error --fail-with-body --retry 30 --retry-delay 1 --retry-all-errors --max-time 60 "$@"
}

# Simulations and benchmarks take minutes. Only their options are checked, unless `make check-guides` provides an optimized simulator.
covey-sim() {
  case "$*" in
    worker* | play* | "run --example" | "run --seed"* | "run seed-"*) command covey-sim "$@" ;;
    "run fleet.toml"*) if [[ -v COVEY_SIMULATOR ]]; then simulate "$@"; else command covey-sim "$@" --help > /dev/null; fi ;;
    *) command covey-sim "$@" --help > /dev/null ;;
  esac
}

# Runs a simulation, and checks that it prints the lines of the page's text blocks that report a result.
simulate() {
  "$COVEY_SIMULATOR" "$@" | tee report.txt
  ! grep '^With [a-z-]*, ' "$PAGE" | grep --invert-match --line-regexp --fixed-strings --file report.txt
}

# Checks that the target exists, and the options of the benchmark that it starts.
make() {
  local recipe arguments
  recipe=$(env -u ARGS -u MAKEFLAGS -u MAKELEVEL make --dry-run --directory "$REPOSITORY" "$@")
  while read -r arguments; do
    eval "covey-sim $arguments"
  done < <(sed -n 's/.*covey-sim" //p' <<< "$recipe")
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
  command covey gateway --listen "$1" --admin-listen 127.0.0.1:0 --worker "$2"
}

vllm() {
  [[ $1 = serve ]]
  engine 8000 "--port --served-model-name --enable-prompt-tokens-details --kv-events-config --data-parallel-size --enable-lora
    --lora-modules --kv-transfer-config" "${@:2}"
}

python3() {
  [[ "$1 $2 $3" = "-m sglang.launch_server --model-path" ]]
  engine 9999 "--host --port --enable-cache-report --enable-metrics --kv-events-config" "${@:4}"
}

trtllm-serve() {
  engine 8000 "--host --port --config" "$@"
}

# Starts the engine model with the options of an engine: default port, supported options, model, options.
engine() {
  local port=$1 supported=$2 arguments=(--model "$3") events
  shift 3
  while (($#)); do
    [[ " ${supported//$'\n'/ } " = *" $1 "* ]] || { echo "unknown option of the engine: $1" >&2; return 2; }
    case $1 in
      --enable-*) shift; continue ;;
      --port) port=$2 ;;
      --served-model-name) arguments+=(--model "$2") ;;
      --data-parallel-size) arguments+=(--data-parallel-size "$2") ;;
      --kv-events-config | --config)
        events=$(if [[ $1 = --config ]]; then cat "$2"; else echo "$2"; fi)
        arguments+=(--kv-events "$(endpoint endpoint "$events")" --replay "$(endpoint replay_endpoint "$events")")
        ;;
    esac
    shift 2
  done
  command covey-sim worker --listen "0.0.0.0:$port" "${arguments[@]}"
}

# Returns the value of a key in JSON or YAML.
endpoint() {
  sed -nE "s/.*(^|[^_a-z])$1\"?: *\"([^\"]*)\".*/\2/p" <<< "$2"
}

# Creates a tokenizer with one token instead of downloading one.
hf() {
  [[ $1 = download ]]
  mkdir -p "${*: -1}"
  echo '{"version": "1.0", "added_tokens": [], "model": {"type": "WordLevel", "vocab": {"a": 0}, "unk_token": "a"}}' \
    > "${*: -1}/tokenizer.json"
}

# Fails if a process in the background has ended.
finish() {
  jobs > jobs.txt
  ! grep -E 'Exit|Done' jobs.txt
}
