#!/bin/sh
# check_sharing.sh PEERD PEERD: starts a node with each of two `peerd` commands, and sends a random blob from each to the
# other over mutual TLS. The nodes listen on loopback, and may ask no upstream but the test's own.
# The first command also runs the test, up to ATTEMPTS times in each direction.
set -eu

folder=$(mktemp --directory)
nodes=
finish() {
    status=$?
    # shellcheck disable=SC2086 # a list of process IDs
    kill $nodes 2>/dev/null || true
    wait
    [ $status -eq 0 ] || tail --lines 20 "$folder"/*.log >&2
    rm -rf "$folder"
}
trap finish EXIT
trap 'exit 1' INT TERM

# Derived from the process ID, so that several checks can run at once.
network=127.47.$(($$ % 200))
export PEERD_REGISTRY=selftest.test=http://127.0.0.1:$((5100 + $$ % 200))
"$1" certs init --out "$folder" >/dev/null
n=0
for peerd in "$1" "$2"; do
    n=$((n + 1))
    "$1" certs issue --name node-$n --ip "$network.$n" --out "$folder" >/dev/null
    "$peerd" serve --node-name node-$n --membership static --join "$network.1:5002" --join "$network.2:5002" \
        --http-addr "$network.$n:5000" --peer-addr "$network.$n:5001" --gossip-addr "$network.$n:5002" \
        --tls-ca "$folder/ca.crt" --tls-cert "$folder/node-$n.crt" --tls-key "$folder/node-$n.key" \
        --cache-dir "$folder/cache-$n" --cache-min-free 0 --containerd-socket "$folder/none" --upstream-deny-unlisted \
        2>"$folder/node-$n.log" &
    nodes="$nodes $!"
done

# An emulated node needs minutes to start on a busy machine.
deadline=$(($(date +%s) + 900))
for n in 1 2; do
    until curl --silent --fail --noproxy '*' --max-time 10 --output /dev/null "http://$network.$n:5000/readyz"; do
        for node in $nodes; do kill -0 "$node"; done
        [ "$(date +%s)" -lt $deadline ] || { echo "$0: node-$n did not become ready" >&2 && exit 1; }
        sleep 1
    done
done

for n in 1 2; do
    attempt=1
    until "$1" selftest --node "http://$network.$n:5000"; do
        [ $attempt -lt "${ATTEMPTS:-1}" ] || exit 1
        attempt=$((attempt + 1))
        sleep 5
    done
done
