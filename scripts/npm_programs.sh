#!/bin/sh
# npm_programs.sh azurite …: installs programs for the tests from npm, as requirements/NAME pins them, and prints their folders. They are
# installed once and cached. If that is impossible, the script prints no folder, ends its messages with a line that says what to do,
# and still succeeds.
set -eu

cache=${XDG_CACHE_HOME:-$HOME/.cache}/peerd-tests
requirements=$(dirname "$0")/../requirements

install() {
    mkdir -p "$cache" || return 1
    # Other test processes wait here. The folder gets its name only after a complete installation.
    exec 9>"$1.lock"
    flock 9
    [ ! -d "$1" ] || return 0
    echo "Installing $1" >&2
    rm -rf "$1.part"
    cp -R "$2" "$1.part" || return 1
    (cd "$1.part" && timeout 600 npm ci --cache "$cache/npm" --ignore-scripts --no-audit --no-fund --loglevel error >&2) || return 1
    mv "$1.part" "$1"
}

for name in "$@"; do
    lock=$(sha256sum <"$requirements/$name/package-lock.json")
    folder=$cache/$name-$(echo "$lock" | cut -c 1-12)
    if ! command -v node >/dev/null || { [ ! -d "$folder" ] && ! command -v npm >/dev/null; }; then
        echo "Azurite comes from npm: install Node.js and npm" >&2
    elif [ -d "$folder" ] || install "$folder" "$requirements/$name"; then
        echo "$folder/node_modules/.bin"
    else
        echo "$name cannot be installed, which needs a network: see scripts/npm_programs.sh $name" >&2
    fi
done
