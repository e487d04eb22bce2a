#!/usr/bin/env bash
# Part of `make check-dist`: lints the GitHub workflows and the scripts in this folder.
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/common.sh"

PINS=(actionlint=1.7.12 shellcheck=0.11.0)
tools=$root/target/workflow-tools

if [ "$(cat "$tools/pins" 2> /dev/null)" != "${PINS[*]}" ] && hash micromamba 2> /dev/null; then
  echo "installing ${PINS[*]} from conda-forge into target/workflow-tools (once)"
  rm -rf "$tools"
  if micromamba create --quiet --yes --prefix "$tools" --override-channels --channel conda-forge "${PINS[@]}" > /dev/null; then
    echo "${PINS[*]}" > "$tools/pins"
  fi
fi
PATH=$tools/bin:$PATH
hash actionlint shellcheck 2> /dev/null || skip "the workflows (install actionlint and shellcheck, or micromamba)"

actionlint .github/workflows/*.yml
shellcheck --external-sources "$here"/*.sh
grep -ohE '\bmake( [a-z][a-z-]*)+' .github/workflows/*.yml | tr ' ' '\n' | grep -vx make | sort -u | while read -r goal; do
  grep -q "^$goal:" Makefile || fail "a workflow runs \`make $goal\`, which does not exist"
done
grep -qE "^## ${version//./\\.}( |$)" CHANGELOG.md || fail "CHANGELOG.md has no section for $version"
echo "ok: workflows, scripts and changelog"
