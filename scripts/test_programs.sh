#!/bin/sh
# test_programs.sh smoke|all: provides the programs for the smoke tests of `make test`, or for all tests and benchmarks.
# It adds only files in the tests' cache, and says which. Tests that need programs wait for its end (tests/support/needs.py).
set -eu

for_smoke_tests="busybox-static containerd docker-registry iproute2 nginx-light runc serf"

cd "$(dirname "$0")"
cache=${XDG_CACHE_HOME:-$HOME/.cache}/peerd-tests
mkdir -p "$cache"
exec 8>"$cache/programs.lock"
flock 8

if [ "${1:?expected smoke or all}" = smoke ]; then
    # shellcheck disable=SC2086 # a list of words
    ./debian_programs.sh $for_smoke_tests >/dev/null 8>&-
    exit
fi

# Unlike a shell's background jobs, those of xargs end at Ctrl-C.
xargs --max-procs 0 -L 1 env >/dev/null 8>&- <<END
./debian_programs.sh $for_smoke_tests chromium curl docker-compose docker.io mmdebstrap openssl podman prometheus skopeo \
    jq slirp4netns xfsprogs
./go_programs.sh containerd nerdctl oras
./conda_programs.sh ollama llama.cpp kubernetes-server kubernetes-client helm etcd crane oras
./npm_programs.sh azurite
END
