#!/usr/bin/env bash
# `make image`: builds localhost/covey:VERSION from the output of `make dist`.
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/common.sh"

hash buildah ||
  fail "the image is built with buildah, which is not on the PATH; install it, or see gateway-plugin/docs/install.md for Docker"
# The Containerfile has no RUN steps, so the build needs no container runtime.
buildah build --quiet --isolation chroot --file gateway-plugin/deploy/Containerfile \
  --label "org.opencontainers.image.version=$version" --tag "localhost/covey:$version" "$out/$name" > /dev/null
echo "built localhost/covey:$version"
