#!/bin/sh
# Installs the Debian 12 packages that the tests need: real registries, blob stores, gossip agents and browsers.
# Arguments are more packages. If it cannot install them, it says so and still succeeds: each test checks for its own
# programs (tests/support/needs.py).
set -eu

packages="$* busybox-static chromium containerd docker-compose docker-registry docker.io iproute2 mmdebstrap nginx-light
    openssl podman prometheus runc serf skopeo xfsprogs"
# Node.js from another source conflicts with these packages.
command -v npm >/dev/null || packages="$packages nodejs npm"

if ! command -v dpkg-query >/dev/null; then
    echo "This system has no dpkg, so the tests use the programs that are installed." >&2
    exit 0
fi

missing=""
for package in $packages; do
    case "$(dpkg-query --show --showformat='${db:Status-Status}' "$package" 2>/dev/null || true)" in
        installed) ;;
        *) missing="$missing $package" ;;
    esac
done
[ -z "$missing" ] && exit 0

install() {
    export DEBIAN_FRONTEND=noninteractive
    apt-get update --quiet --quiet || return 1
    # RUNLEVEL prevents their services from starting. The tests start them as needed.
    # shellcheck disable=SC2086 # a list of words
    RUNLEVEL=1 apt-get install --quiet --quiet --yes --no-install-recommends $missing
}

if [ "$(id -u)" -ne 0 ] || ! install; then
    echo "Some tests need packages that are missing. As root: apt-get install --no-install-recommends$missing" >&2
fi
