# The image of peerd: Python from its official image, Serf and a shell from Debian, and the project in a virtual environment.
# A new node's first pod waits until the image is unpacked, so two scripts leave out what is not needed.
#
# Every Python package is a wheel with its hash in requirements/*.txt. So the build needs no compiler, and builds of one commit contain the
# same packages.

ARG BASE=python:3.15-slim-trixie

FROM ${BASE} AS build
RUN apt-get update --quiet --quiet \
    && DEBIAN_FRONTEND=noninteractive apt-get install --quiet --quiet --yes --no-install-recommends binutils
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
WORKDIR /src
COPY requirements requirements
# Two environments: one builds the project. The other runs it, and has neither pip nor the build tools.
RUN python3 -m venv /opt/build \
    && /opt/build/bin/pip install --require-hashes --only-binary :all: --requirement requirements/build.txt \
    && python3 -m venv --without-pip /opt/peerd \
    && /opt/build/bin/pip --python /opt/peerd/bin/python install --require-hashes --only-binary :all: --no-compile \
        --requirement requirements/run.txt
COPY scripts/slim_environment.sh scripts/
RUN sh scripts/slim_environment.sh /opt/peerd/lib/python3.*/site-packages
COPY pyproject.toml README.md peerd.py ./
COPY peerd_gossip peerd_gossip
COPY app app
RUN /opt/build/bin/pip wheel --no-deps --no-build-isolation --wheel-dir dist . \
    && /opt/build/bin/pip --python /opt/peerd/bin/python install --no-deps --no-warn-script-location --prefix /opt/project dist/*.whl


FROM ${BASE} AS system
# ca-certificates for upstreams, serf for membership. peerd starts Serf with setpriv, which is in util-linux.
RUN apt-get update --quiet --quiet \
    && DEBIAN_FRONTEND=noninteractive apt-get install --quiet --quiet --yes --no-install-recommends ca-certificates serf util-linux \
    && useradd --uid 65532 --user-group --no-create-home --home-dir /var/lib/peerd --shell /usr/sbin/nologin peerd \
    && install --directory --owner peerd --group peerd --mode 0750 /var/lib/peerd
COPY scripts/slim_system.sh /
RUN sh /slim_system.sh /image


FROM scratch
# Three layers: the system and the packages are large and rarely change, the project is small.
COPY --from=system /image /
COPY --from=build /opt/peerd /opt/peerd
COPY --from=build /opt/project /opt/peerd
ENV PATH=/opt/peerd/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    PYTHONUNBUFFERED=1

# A number, so that Kubernetes can check that it is not root.
USER 65532:65532
WORKDIR /var/lib/peerd
# The cache. A new volume gets the folder's owner.
VOLUME /var/lib/peerd
# Clients (on loopback, unless --http-addr is set), peers, gossip, metrics, Serf.
EXPOSE 5000 5001 5002 5004 7946/tcp 7946/udp
STOPSIGNAL SIGTERM
# http.client instead of urllib, which would use the proxy that is meant for upstreams.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 CMD ["python3", "-I", "-c", "\
import http.client, os, sys, urllib.parse as u; \
node = u.urlsplit(os.environ.get('PEERD_NODE', 'http://127.0.0.1:5000')); \
health = http.client.HTTPConnection(node.hostname, node.port or 80, timeout=4); \
health.request('GET', '/readyz'); \
sys.exit(health.getresponse().status != 200)"]
ENTRYPOINT ["peerd"]
CMD ["serve"]

# Last, because they differ in each build, and Docker caches the steps above.
ARG VERSION=unknown
ARG REVISION=unknown
ARG CREATED=1970-01-01T00:00:00Z
ARG SOURCE=unknown
LABEL org.opencontainers.image.title="peerd" \
      org.opencontainers.image.description="Nodes of a cluster take image layers and files from each other instead of all from one registry." \
      org.opencontainers.image.licenses="MIT" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}" \
      org.opencontainers.image.created="${CREATED}" \
      org.opencontainers.image.source="${SOURCE}"
