#!/bin/sh
# go_programs.sh containerd …: builds programs for the tests that Debian 12 does not package, or only in an old version, and
# prints their folders. They are built once and cached. If that is impossible, the script prints no folder, ends its
# messages with a line that says what to do, and still succeeds.
set -eu

cache=${XDG_CACHE_HOME:-$HOME/.cache}/peerd-tests

packages() {
    case $1 in
        containerd)
            version=v2.4.4
            module=github.com/containerd/containerd/v2/cmd
            echo "$module/containerd@$version $module/ctr@$version $module/containerd-shim-runc-v2@$version"
            ;;
        ecr-credential-provider) echo "k8s.io/cloud-provider-aws/cmd/ecr-credential-provider@v1.34.0" ;;
        nerdctl) echo "github.com/containerd/nerdctl/v2/cmd/nerdctl@v2.4.2" ;;
        oras) echo "oras.land/oras/cmd/oras@v1.3.6" ;;
        conformance) echo "github.com/opencontainers/distribution-spec/conformance@v0.0.0-20260831232431-97274622c111" ;;
        olareg) echo "github.com/olareg/olareg/cmd/olareg@v0.2.2" ;;
        *)
            echo "$0: unknown program $1" >&2
            return 1
            ;;
    esac
}

# Builds the packages in the arguments, each with its version.
build() {
    case $1 in
        */nerdctl@*)
            # Its go.mod has a `replace`, so Go builds it only from within its folder.
            module=${1%/cmd/*}@${1##*@}
            go mod download -modcacherw "$module" && cd "$GOMODCACHE/$module" || return 1
            set -- ./cmd/nerdctl
            ;;
    esac
    # Without inlining and debug information, and with rarer garbage collections, the compiler needs 40 % less time.
    GOGC=400 CGO_ENABLED=0 go install -modcacherw -gcflags='all=-l -dwarf=false' -ldflags='-s -w' "$@"
}

install() {
    mkdir -p "$cache" || return 1
    # Other test processes wait here. The folder gets its name only after a complete build.
    exec 9>"$1.lock"
    flock 9
    [ ! -d "$1" ] || return 0
    echo "Building $1, which takes some minutes once" >&2
    # Go's usual caches would keep gigabytes that nothing needs again, so this build has its own.
    # shellcheck disable=SC2086 # a list of words
    if ! (export GOPATH="$1.go" GOMODCACHE="$1.go/modules" GOCACHE="$1.go/build" GOBIN="$1.part" && build $2) 2>"$1.log"; then
        grep -v '^go: downloading' "$1.log" >&2
        return 1
    fi
    rm -rf "$1.go" "$1.log"
    mv "$1.part" "$1"
}

for name in "$@"; do
    wanted=$(packages "$name")
    folder=$cache/$name-${wanted##*@}
    if [ ! -d "$folder" ] && ! command -v go >/dev/null; then
        echo "A current $name is built with Go: install Go" >&2
    elif [ -d "$folder" ] || install "$folder" "$wanted"; then
        echo "$folder"
    else
        echo "$name cannot be built, which needs a current Go and a network: see scripts/go_programs.sh $name" >&2
    fi
done
