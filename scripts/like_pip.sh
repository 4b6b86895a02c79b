#!/bin/sh
# like_pip.sh PYTHON COMMAND...: runs a command of uv with the index, CAs and time-out of this Python's pip.
# uv reads neither pip.conf nor pip's variables.
set -eu
settings=$("$1" -m pip config list)
shift

# copy OPTION VARIABLE. As in pip, the environment overrides [install], and that overrides [global]. pip lists an option once for
# each file that has it, and the last one counts.
copy() {
    for section in global install :env:; do
        value=$(printf '%s\n' "$settings" | sed -n "s/^$section\.$1='\(.*\)'$/\1/p" | tail --lines 1)
        [ -z "$value" ] || export "$2=$value"
    done
}

copy index-url UV_INDEX_URL
copy cert SSL_CERT_FILE
copy timeout UV_HTTP_TIMEOUT
copy default-timeout UV_HTTP_TIMEOUT
exec "$@"
