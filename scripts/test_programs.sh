#!/bin/sh
# Provides all programs that `make test` needs, side by side. It adds only files in the tests' cache, and says which.
# Tests that need programs wait for its end (tests/support/needs.py).
set -eu

cd "$(dirname "$0")"
cache=${XDG_CACHE_HOME:-$HOME/.cache}/peerd-tests
mkdir -p "$cache"
exec 8>"$cache/programs.lock"
flock 8

# The unit tests run meanwhile, so the compiler, which can use all cores, has a low priority.
# Unlike a shell's background jobs, those of xargs end at Ctrl-C.
xargs --max-procs 0 -L 1 env >/dev/null 8>&- <<END
./debian_programs.sh busybox-static chromium containerd curl docker-compose docker-registry docker.io iproute2 mmdebstrap \
    nginx-light openssl podman prometheus runc serf skopeo slirp4netns xfsprogs
nice ./go_programs.sh containerd oras
./conda_programs.sh ollama llama.cpp kubernetes-server etcd crane oras
./npm_programs.sh azurite
END
