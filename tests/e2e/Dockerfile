# The images of the end-to-end tests, most of them on top of peerd's. images.py builds each target, and provides the files.

# curl, skopeo and huggingface_hub, with only their libraries, because each node has to unpack them.
FROM debian:trixie-slim AS tools
RUN apt-get update --quiet --quiet \
    && DEBIAN_FRONTEND=noninteractive apt-get install --quiet --quiet --yes --no-install-recommends curl python3-packaging python3-pip skopeo
COPY hub.txt /
RUN pip install --quiet --no-deps --require-hashes --target /tools/opt/hub --requirement /hub.txt \
    && cp --recursive /usr/lib/python3/dist-packages/packaging /tools/opt/hub \
    && cp --parents /usr/bin/curl /usr/bin/skopeo /etc/containers/policy.json /tools \
    && ldd /usr/bin/curl /usr/bin/skopeo | sed -n 's,.* => \(/usr\)\?\(/[^ ]*\) .*,/usr\2,p' | sort -u | xargs cp --parents --target-directory /tools

FROM peerd:e2e AS clients
COPY --from=tools /tools /
ENV PYTHONPATH=/opt/hub HOME=/tmp
WORKDIR /tmp

FROM scratch AS pause
COPY busybox /bin/sleep
USER 65535
ENTRYPOINT ["/bin/sleep", "86400"]

# peerd, which trusts the tests' registries as it would trust the real ones.
FROM peerd:e2e AS current
COPY ca.pem /etc/ssl/certs/ca-certificates.crt

# The last release, on today's Python packages.
FROM peerd:e2e AS release
COPY --chown=65532 release /opt/release
RUN python3 -m compileall -q /opt/release
ENV PYTHONPATH=/opt/release
COPY ca.pem /etc/ssl/certs/ca-certificates.crt
