#!/bin/sh
# Builds replacements for the public images that the image of peerd and docker-compose.yml use, on machines that cannot pull them.
#
#   scripts/stand_in_images.sh [base] [registry] [prometheus]      (default: all)
#
# Images that exist or can be pulled are not replaced. The replacements contain Debian packages. They have the original names, because
# Dockerfile and docker-compose.yml refer to those, and the label `peerd.stand-in`:
#   base        debian:trixie-slim      from mmdebstrap, which needs root; with the CAs that this machine trusts
#               python:3.15-slim-trixie the same, with conda-forge's Python, which needs micromamba
#   registry    registry:2              from docker-registry
#   prometheus  prom/prometheus         from prometheus
# DOCKER_HOST selects the daemon. Builds use its host's network.
set -eu

here=$(dirname "$0")
export DOCKER_BUILDKIT=0

# Read from docker-compose.yml, which pins the version of Prometheus.
named_in_compose() { sed -n "s|^ *image: \\($1:[^ ]*\\)\$|\\1|p" "$here/../docker-compose.yml"; }

is_there() { docker image inspect "$1" >/dev/null 2>&1 || timeout 120 docker pull --quiet "$1" >/dev/null 2>&1; }

# base NAME: minimal Debian
base() {
    folder=$(mktemp --directory)
    trap 'rm -rf "$folder"' EXIT
    # CAs that were added to this machine are only in its bundle, not in the package ca-certificates.
    mmdebstrap --quiet --variant=minbase --include=ca-certificates \
        --customize-hook='copy-in /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs' \
        trixie "$folder/root.tar"
    # By default, pip uses its own CAs instead of the system's.
    docker import --change 'LABEL peerd.stand-in=true' --change 'CMD ["/bin/bash"]' \
        --change 'ENV PIP_CERT=/etc/ssl/certs/ca-certificates.crt' "$folder/root.tar" "$1"
}

# packaged NAME PACKAGES [CONTEXT]: reads the rest of the Dockerfile from standard input
packaged() {
    {
        echo "FROM debian:trixie-slim"
        echo "RUN apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qqy --no-install-recommends $2 && apt-get clean"
        echo "LABEL peerd.stand-in=true"
        cat
    } | if [ $# -eq 2 ]; then
        docker build --quiet --network host --tag "$1" -
    else
        docker build --quiet --network host --tag "$1" --file - "$3"
    fi
}

# with_python NAME: as in the official image, Python is in /usr/local, has no debug information, and loads Debian's libraries.
with_python() (
    conda=$("$here/conda_programs.sh" python-3.15)
    context=$(mktemp --directory)
    trap 'rm -rf "$context"' EXIT
    cd "${conda:?}/.."
    # Debian has no libmpdec, which the official Python includes.
    cp --archive --parents bin/python3 bin/python3.15 lib/python3.15 lib/libmpdec.so* "$context"
    find "$context" -type f \( -name '*.so*' -o -name python3.15 \) -exec strip --strip-unneeded {} +
    cd "$OLDPWD"
    echo "COPY . /usr/local" | packaged "$1" "libbz2-1.0 libexpat1 libffi8 liblzma5 libssl3t64 libuuid1 libzstd1 netbase tzdata zlib1g" "$context"
)

[ $# -gt 0 ] || set -- base registry prometheus
for image in "$@"; do
    case $image in
        base)
            is_there debian:trixie-slim || base debian:trixie-slim
            is_there python:3.15-slim-trixie || with_python python:3.15-slim-trixie
            ;;
        registry)
            name=$(named_in_compose registry)
            is_there "$name" || packaged "$name" "docker-registry wget" <<'END'
VOLUME /var/lib/registry
ENTRYPOINT ["docker-registry", "serve"]
CMD ["/etc/docker/registry/config.yml"]
END
            ;;
        prometheus)
            name=$(named_in_compose prom/prometheus)
            is_there "$name" || packaged "$name" "prometheus" <<'END'
RUN install --directory --owner prometheus --group prometheus /prometheus
USER prometheus
VOLUME /prometheus
ENTRYPOINT ["prometheus"]
CMD ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
END
            ;;
        *)
            echo "$0: unknown image $image, expected base, registry or prometheus" >&2
            exit 2
            ;;
    esac
done
