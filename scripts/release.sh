#!/bin/sh
# Builds the wheel, the image and the chart from the current commit into dist/, and pushes image and chart.
# `make release` runs it. docs/releasing.md describes its variables and its results.
set -eu
cd "$(dirname "$0")/.."

fail() {
    echo "release: $*" >&2
    exit 1
}
step() { echo "==> $*"; }

[ -n "${REGISTRY:-}" ] || fail "name the registry and the path in it: make release REGISTRY=registry.example/team"
case $REGISTRY in
    */ | *://* | *[A-Z]*) fail "REGISTRY is $REGISTRY; expected host and path in lower case, such as registry.example/team" ;;
esac
: "${PLATFORMS:=linux/amd64 linux/arm64}" "${BASE:=docker.io/library/debian:bookworm-slim}" "${SOURCE_URL:=}"
case ${PLAIN_HTTP:=false} in
    true) tls_verify=false ;;
    false) tls_verify=true ;;
    *) fail "PLAIN_HTTP is $PLAIN_HTTP; expected true or false" ;;
esac

[ -z "$(git status --porcelain --untracked-files=no)" ] || fail "there are uncommitted changes; commit or stash them"
version=$(sed -n 's/^__version__ = "\(.*\)"$/\1/p' app/__init__.py)
[ "${TAG:-v$version}" = "v$version" ] || fail "the tag is $TAG, but app/__init__.py has the version $version"
for line in "version: $version" "appVersion: $version"; do
    grep -qxF "$line" deploy/helm/Chart.yaml || fail "deploy/helm/Chart.yaml lacks the line '$line'"
done
grep -qxF "## $version" CHANGELOG.md || fail "CHANGELOG.md has no section for $version"
for program in buildah helm oras syft; do
    command -v $program >/dev/null || fail "$program is not installed; see docs/releasing.md"
done

image=$REGISTRY/peerd
chart=$REGISTRY/charts/peerd
if answer=$(oras resolve --plain-http="$PLAIN_HTTP" "$chart:$version" 2>&1); then
    fail "$chart:$version exists, and a release is never replaced; raise the version"
fi
# oras has one exit code for all errors.
case $answer in
    *":$version: not found"* | *": name unknown"*) ;;
    # Some registries deny access to a repository until its first push. With a wrong login, that push fails too.
    *"status code 40"[13]* | *": unauthorized"* | *": denied"*) echo "release: assuming that $chart is new: $answer" >&2 ;;
    *) fail "cannot check whether $chart:$version exists: $answer" ;;
esac

# A copy of the commit, so that no untracked file is published.
work=$(mktemp --directory)
list=localhost/peerd-release-$$
trap 'rm -rf "$work"; buildah manifest rm "$list" >/dev/null 2>&1 || true' EXIT
trap 'exit 1' INT TERM
source=$work/source
git archive --prefix source/ HEAD | tar --extract --directory "$work"
revision=$(git rev-parse HEAD)
created=$(git log -1 --format=%cI)
if [ -n "$SOURCE_URL" ]; then
    printf '\n[project.urls]\nSource = "%s"\n' "$SOURCE_URL" >>"$source/pyproject.toml"
    printf 'home: "%s"\nsources: ["%s"]\n' "$SOURCE_URL" "$SOURCE_URL" >>"$source/deploy/helm/Chart.yaml"
fi
dist=$PWD/dist
python=$PWD/.venv/bin/python
rm -rf "$dist"

step "wheel"
(cd "$source" && "$python" -m hatchling build --target wheel --directory "$dist")

buildah manifest create "$list" >/dev/null
for platform in $PLATFORMS; do
    step "image for $platform"
    # Docker's format, because OCI's has no HEALTHCHECK. Cached layers would lack Debian's latest fixes.
    buildah build --platform "$platform" --manifest "$list" --format docker --no-cache --pull-always \
        --tls-verify=$tls_verify --build-arg BASE="$BASE" --build-arg VERSION="$version" --build-arg REVISION="$revision" \
        --build-arg CREATED="$created" --build-arg SOURCE="${SOURCE_URL:-unknown}" "$source" ||
        fail "the image for $platform cannot be built. 'exec format error' means that qemu-user-static is not set up"
done
buildah manifest push --all --format v2s2 --tls-verify=$tls_verify --digestfile "$work/digest" "$list" "docker://$image:$version"
digest=$(cat "$work/digest")

for platform in $PLATFORMS; do
    step "SBOM for $platform"
    SYFT_CHECK_FOR_APP_UPDATE=false SYFT_REGISTRY_INSECURE_USE_HTTP=$PLAIN_HTTP syft scan --quiet --platform "$platform" \
        --output "spdx-json=$dist/peerd-$version-$(echo "$platform" | tr / -).spdx.json" "registry:$image@$digest" ||
        fail "syft cannot read $image@$digest for $platform"
done

step "chart"
values=$source/deploy/helm/values.yaml
sed --in-place "s|^    ref: peerd:local\$|    ref: $image:$version@$digest|" "$values"
grep -qF "@$digest" "$values" || fail "deploy/helm/values.yaml lacks the line 'ref: peerd:local'"
helm package --destination "$dist" "$source/deploy/helm"

step "checksums"
cd "$dist"
sha256sum -- * >"$work/SHA256SUMS"
mv "$work/SHA256SUMS" .
set -- SHA256SUMS:text/plain
for sbom in *.spdx.json; do set -- "$@" "$sbom:application/spdx+json"; done
oras attach --plain-http="$PLAIN_HTTP" --artifact-type application/spdx+json "$image@$digest" "$@"

# Last, so that a release that failed earlier can be repeated.
step "push the chart"
helm push --plain-http="$PLAIN_HTTP" "peerd-$version.tgz" "oci://$REGISTRY/charts"
chart_digest=$(oras resolve --plain-http="$PLAIN_HTTP" "$chart:$version")
printf '%s\n' "$image@$digest" "$chart@$chart_digest" >pushed.txt
echo "Released peerd $version. To install it: helm install peerd oci://$chart --version $version"
