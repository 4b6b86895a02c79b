#!/bin/sh
# Builds the wheel, the image and the chart from the current commit into dist/, and pushes image and chart.
# `make release` runs it. docs/development/releasing.md describes its variables and its results.
#
# No tag is ever pushed twice. A repeated run takes from the registry what an earlier run of the same commit left there.
set -eu
cd "$(dirname "$0")/.."

fail() {
    echo "release: $*" >&2
    exit 1
}
step() { echo "==> $*"; }

# within SECONDS COMMAND…. timeout starts a process group, to which Ctrl-C must be passed on.
within() (
    timeout --kill-after 10 "$@" &
    trap 'kill $!' INT TERM
    wait $! && return
    code=$?
    [ $code -ne 124 ] || echo "release: $2 $3 timed out after $1 s; repeat the release, or raise REGISTRY_TIMEOUT" >&2
    return $code
)
with_layers() { within $((30 * REGISTRY_TIMEOUT)) "$@"; }
oras() { within "$REGISTRY_TIMEOUT" oras "$@" --plain-http="$PLAIN_HTTP"; }

exists() {
    answer=$(oras resolve "$1:$version" 2>&1) && return
    # oras has one exit code for all errors.
    case $answer in
        *":$version: not found"* | *": name unknown"*) ;;
        # Some registries deny access to a repository until its first push. With a wrong login, that push fails too.
        *"status code 40"[13]* | *": unauthorized"* | *": denied"*) echo "release: assuming that $1 is new: $answer" >&2 ;;
        *) fail "cannot check whether $1:$version exists: $answer" ;;
    esac
    return 1
}
refuse() { fail "$1:$version exists, but not from this commit. A release is never replaced; raise the version"; }

# attached SUBJECT TYPE prints the digest of the first such artifact, if there is one.
# oras calls the list `referrers` from 1.3 on, and `manifests` before.
attached() {
    oras discover --artifact-type "$2" --format 'go-template={{range or .referrers .manifests}}{{.digest}}{{break}}{{end}}' "$1"
}
sbom_of() { echo "peerd-$version-$(echo "$1" | tr / -).spdx.json"; }

# replace FILE LINE NEW_LINE, in the copy of the chart.
replace() {
    grep -qxF "$2" "$source/deploy/helm/$1" || fail "deploy/helm/$1 lacks the line '$2'"
    sed --in-place "s|^$2\$|$3|" "$source/deploy/helm/$1"
}

step "checks"
[ -n "${REGISTRY:-}" ] || fail "name the registry and the path in it: make release REGISTRY=registry.example/team"
image=$REGISTRY/peerd
case $REGISTRY in
    # Docker Hub allows only two parts in a path.
    docker.io/* | *.docker.io/*) chart=${CHART:-$REGISTRY/peerd-chart} ;;
    *) chart=${CHART:-$REGISTRY/charts/peerd} ;;
esac
for name in "$image" "$chart"; do
    case $name in
        */ | *//* | *[A-Z]*) fail "$name is invalid; expected host and path in lower case in REGISTRY and CHART, such as registry.example/team" ;;
    esac
done
[ "$chart" != "$image" ] || fail "CHART is the image's repository; expected another, such as $image-chart"
: "${PLATFORMS:=linux/amd64 linux/arm64}" "${BASE:=docker.io/library/python:3.15-slim-trixie}" "${SOURCE_URL:=}"
case ${PLAIN_HTTP:=false} in
    true) tls_verify=false ;;
    false) tls_verify=true ;;
    *) fail "PLAIN_HTTP is $PLAIN_HTTP; expected true or false" ;;
esac
case ${REGISTRY_TIMEOUT:=120} in
    0* | *[!0-9]*) fail "REGISTRY_TIMEOUT is $REGISTRY_TIMEOUT; expected seconds, such as 120" ;;
esac

[ -z "$(git status --porcelain --untracked-files=no)" ] || fail "there are uncommitted changes; commit or stash them"
version=$(sed -n 's/^__version__ = "\(.*\)"$/\1/p' app/__init__.py)
number='(0|[1-9][0-9]*)'
echo "$version" | grep -qxE "$number\.$number\.$number(-(alpha|beta|rc)\.$number)?" ||
    fail "the version is $version; expected one that both Helm and Python accept, such as 1.2.3 or 1.2.3-rc.1"
[ "${TAG:-v$version}" = "v$version" ] || fail "the tag is $TAG, but app/__init__.py has the version $version"
for line in "version: $version" "appVersion: $version"; do
    grep -qxF "$line" deploy/helm/Chart.yaml || fail "deploy/helm/Chart.yaml lacks the line '$line'"
done
grep -qxF "## $version" CHANGELOG.md || fail "CHANGELOG.md has no section for $version"
export SYFT_CHECK_FOR_APP_UPDATE=false SYFT_REGISTRY_INSECURE_USE_HTTP="$PLAIN_HTTP"
for program in buildah helm oras syft; do
    command $program version >/dev/null || fail "$program does not run; see docs/development/releasing.md"
done

revision=$(git rev-parse HEAD)
files_type=application/vnd.peerd.release.v1
digest='' files='' has_chart=false
if exists "$image"; then
    digest=$(oras resolve "$image:$version")
    for platform in $PLATFORMS; do
        config=$(oras manifest fetch-config --platform "$platform" "$image@$digest") ||
            fail "$image:$version exists, and cannot be read for $platform"
        printf %s "$config" | grep -q "\"org.opencontainers.image.revision\": *\"$revision\"" || refuse "$image"
    done
    files=$(attached "$image@$digest" $files_type)
fi
if exists "$chart"; then
    [ -n "$files" ] || refuse "$chart"
    has_chart=true
fi

work=$(mktemp --directory)
list=localhost/peerd-release-$$
trap 'rm -rf "$work"; buildah manifest rm "$list" >/dev/null 2>&1 || true' EXIT
trap 'exit 1' INT TERM

# Only a push shows that the login may push. New bytes each time, because oras skips a blob that exists.
date +%s%N >"$work/probe"
oras blob push "$image" "$work/probe" >/dev/null || fail "cannot push to $image; check the login, and that the repository exists"
oras blob push "$chart" "$work/probe" >/dev/null ||
    fail "cannot push to $chart; create it, or if the registry allows only two parts in a path, set CHART=$image-chart"

# A copy of the commit, so that no untracked file is published.
source=$work/source
git archive --prefix source/ HEAD | tar --extract --directory "$work"
if [ -n "$SOURCE_URL" ]; then
    printf '\n[project.urls]\nSource = "%s"\n' "$SOURCE_URL" >>"$source/pyproject.toml"
    printf 'home: "%s"\nsources: ["%s"]\n' "$SOURCE_URL" "$SOURCE_URL" >>"$source/deploy/helm/Chart.yaml"
fi
# Helm pushes a chart to the repository of its name. The resources keep their names.
replace Chart.yaml "name: peerd" "name: ${chart##*/}"
replace values.yaml "    ref: peerd:local" "    ref: $image:$version"
helm template peerd "$source/deploy/helm" >/dev/null || fail "the chart is invalid"
if [ -z "$digest" ]; then
    mkdir "$work/trial"
    printf 'FROM %s\nRUN true\n' "$BASE" >"$work/trial/Dockerfile"
    for platform in $PLATFORMS; do
        with_layers buildah build --quiet --platform "$platform" --no-cache --pull-always --tls-verify=$tls_verify "$work/trial" ||
            fail "$BASE does not run for $platform. 'exec format error' means that qemu-user-static is not set up"
    done
fi

created=$(git log -1 --format=%cI)
package=${chart##*/}-$version.tgz
dist=$PWD/dist
python=$PWD/.venv/bin/python
rm -rf "$dist"
mkdir "$dist"
cd "$dist"

if [ -n "$files" ]; then
    step "files of an earlier run"
    oras pull "$image@$files"
else
    step "wheel"
    (cd "$source" && "$python" -m hatchling build --target wheel --directory "$dist")

    if [ -z "$digest" ]; then
        buildah manifest create "$list" >/dev/null
        for platform in $PLATFORMS; do
            step "image for $platform"
            # Docker's format, because OCI's has no HEALTHCHECK. Cached layers would lack Debian's latest fixes.
            with_layers buildah build --platform "$platform" --manifest "$list" --format docker --no-cache --pull-always \
                --tls-verify=$tls_verify --build-arg BASE="$BASE" --build-arg VERSION="$version" \
                --build-arg REVISION="$revision" --build-arg CREATED="$created" --build-arg SOURCE="${SOURCE_URL:-unknown}" "$source"
        done
        step "push the image"
        if exists "$image"; then fail "another run has pushed $image:$version during the build"; fi
        with_layers buildah manifest push --all --format v2s2 --tls-verify=$tls_verify --digestfile "$work/digest" \
            "$list" "docker://$image:$version"
        digest=$(cat "$work/digest")
    fi

    for platform in $PLATFORMS; do
        step "SBOM for $platform"
        with_layers syft scan --quiet --platform "$platform" --output "spdx-json=$(sbom_of "$platform")" "registry:$image@$digest" ||
            fail "syft cannot read $image@$digest for $platform"
    done

    step "chart and checksums"
    replace values.yaml "    ref: $image:$version" "    ref: $image:$version@$digest"
    helm package "$source/deploy/helm"
    sha256sum -- * >"$work/SHA256SUMS"
    mv "$work/SHA256SUMS" .
    # SBOMs differ in each build, so a repeated run needs these very files.
    oras attach --artifact-type $files_type "$image@$digest" "$package" peerd-*.whl peerd-*.json SHA256SUMS
fi

# Scanners expect one file in an artifact, and cannot tell which platform it describes unless it is on that manifest.
for platform in $PLATFORMS; do
    step "attach the SBOM for $platform"
    manifest=$image@$(oras resolve --platform "$platform" "$image@$digest")
    sbom=$(attached "$manifest" application/spdx+json)
    [ -n "$sbom" ] || oras attach --artifact-type application/spdx+json "$manifest" "$(sbom_of "$platform"):application/spdx+json"
done

# Last, so that users can install only a complete release.
step "push the chart"
$has_chart || within "$REGISTRY_TIMEOUT" helm push --plain-http="$PLAIN_HTTP" "$package" "oci://${chart%/*}"
chart_digest=$(oras resolve "$chart:$version")
oras manifest fetch "$chart@$chart_digest" >"$work/chart.json"
checksum=$(sha256sum "$package")
grep -qF "${checksum%% *}" "$work/chart.json" || refuse "$chart"
printf '%s\n' "$image@$digest" "$chart@$chart_digest" >pushed.txt
echo "Released peerd $version. To install it: helm install peerd oci://$chart --version $version"
