#!/usr/bin/env bash
# Adds the container image and the packaged Helm chart to the files of `make dist`, ready to be pushed to a registry.
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/common.sh"

chart=gateway-plugin/deploy/helm/covey
for line in "version: $version" "appVersion: \"$version\""; do
  grep -qFx "$line" "$chart/Chart.yaml" || fail "$chart/Chart.yaml must have the line $line"
done
.ci/install helm -- helm package "$chart" --destination "$out"

"$here/image.sh"
buildah push --quiet "localhost/covey:$version" "oci-archive:$out/$name.oci.tar:localhost/covey:$version"
chmod a+r "$out/$name.oci.tar"
echo "saved $out/$name.oci.tar"
