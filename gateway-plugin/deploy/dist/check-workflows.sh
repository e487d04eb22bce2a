#!/usr/bin/env bash
# `make check-workflows`: lints the GitHub workflows, and the scripts in this folder and in .ci.
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/common.sh"

actionlint .github/workflows/*.yml
shellcheck --external-sources "$here"/*.sh .ci/{advisories,build-last-release,check,coverage,format,install,run,verify}

grep -ohE '\bmake( [a-z][a-z-]*)+' .github/workflows/*.yml | tr ' ' '\n' | grep -vx make | sort -u | while read -r goal; do
  grep -q "^$goal:" Makefile || grep -q "^${goal//-/_}()" .ci/check ||
    fail "a workflow runs \`make $goal\`, which does not exist"
done

grep -qE "^## ${version//./\\.}( |$)" CHANGELOG.md || fail "CHANGELOG.md has no section for $version"
echo "ok: workflows, scripts and changelog"
