# The HTTP API of one node, on `--http-addr`. scripts/generate_api.py (`make generate`) generates app/api/ from this file, and nodes serve it
# unchanged at /openapi.json.
#
# Extensions, for the generator and for app/web/api_docs/docs.js:
#   x-handler            operation: the function in app/routes/<tag>.py that handles it; default: the operationId. Operations of a path
#                        with the same handler become one route, so that `Allow` is complete.
#   x-takes-slashes      path parameter: its value may contain unescaped slashes, which OpenAPI cannot express.
#   x-read-from-request  parameter: only documented here; the handler or middleware reads it from the request.
#   x-item-schema        media type: the schema of one server-sent event (`itemSchema` in OpenAPI 3.2).
#
# Each operation lists its own parameters: Swagger UI 5.35 does not resolve references in the parameters of a path.
openapi: 3.1.1
info:
  title: peerd
  version: "1"
  summary: A peer-to-peer cache for container images and files.
  description: |
    A node has three endpoints for data. `/v2` is an image mirror for containerd and other clients of the OCI distribution API.
    `/blobs/<URL>` returns any file that is available at a URL, whole or in ranges. `/hf` is a model hub for `huggingface_hub` and programs
    that use it. All three read from this node's cache, from containerd and from other nodes if possible. The rest is downloaded from
    upstream, once for the whole cluster.

    Every path that supports `GET` also supports `HEAD`.

    **Errors.** Errors under `/v2` are OCI error documents, all others are problem documents (RFC 9457). If a path does not support a
    method, the response is 405 with `Allow`. If an image is unavailable, a 404 makes the client fall back to the
    registry, where it can wait or log in. containerd falls back after any error and may report this node's, so it gets 401, 403 or 502 with the
    cause, for `HEAD` in the reason phrase; except for `HEAD` with `Cache-Control: max-stale=0`. The status is never 429.
    Lists of referrers and tags fail with 403 or 502, because a 404 would mean that there are none.

    **Logins.** If containerd sends no credential and the registry requires one, the response is 401 with the registry's
    `WWW-Authenticate`. On loopback, `/v2/token` takes the place of the registry's token server, also for public images. containerd then
    repeats the request with a token, or with `Basic` the password. peerd sends the credential only to that registry and its token server. If they refuse it, the
    response has no challenge. Other clients get a 404 at once.

    **Pods.** `--hub-addr` serves only the model hubs, and `/v2` and `/blobs` for the hosts of `--pod-hosts`. There, a client gets what
    upstream gives to its own request, without the node's credential, and no `User-Agent` counts as containerd's or overlaybd's. If a
    request needs any other host, also after a redirect or for a token, the response is 403.

    **Slow registries.** containerd falls back to the registry after an error. If no source makes progress for `--mirror-timeout`, its
    requests for manifests and its first request for a layer therefore fail. All other requests wait until every source has failed,
    as under `/blobs`: skopeo, Podman and CRI-O stay with the server that sent the manifest, and containerd cannot fall back for the later
    ranges of a layer (`Range: bytes=N-`, several in parallel since 2.1). The node recognises containerd by `User-Agent: containerd/…`.

    **Interrupted responses.** The node sends the headers of a successful response only when it has the first bytes. If it cannot complete a
    body, it closes the connection early; resume with `Range` from the next byte.

    **Headers.** Every response names the node (`X-MS-Peerd-Node`) and the request (`X-MS-Peerd-CorrelationId`).
  license:
    name: MIT
    identifier: MIT
servers:
  - url: /
    description: this node
tags:
  - name: mirror
    description: A read-only registry mirror for container images (OCI distribution-spec 1.1, "Pull" and "Content Discovery").
  - name: login
    description: The token server for containerd on the same node.
  - name: files
    description: Files from any `http` or `https` URL, whole or in ranges.
  - name: hub
    description: Models, data sets and spaces of the Hugging Face Hub and compatible servers (`--hub`).
  - name: operations
    description: Probes, metrics, and the API of `peerd status`, `peerd ls`, `peerd preheat` and `peerd purge`.
  - name: drill
    description: The API of `peerd drill`, which finds out whether pods would start during an outage.
  - name: page
    description: The live status page.
  - name: docs
    description: This API documentation.
  - name: unsupported
    description: Registry operations that the mirror refuses.

paths:
  /v2/{name}/manifests/{reference}:
    get:
      operationId: get_manifest
      tags: [mirror]
      summary: Get a manifest by tag or digest
      description: |
        OCI distribution-spec, end-3. The node asks the registry with the client's credential, even on a cache hit, unless `--tag-ttl` or
        `--consent-ttl` is set. Only containerd's `GET` by digest relies on an earlier request of its pull. `Cache-Control` says when a stale tag
        may be served. The node verifies the manifest's digest before it sends the first byte. The manifest is always the one that
        the registry sent, whatever `Accept` allows.
      parameters: &manifest_parameters
        - $ref: "#/components/parameters/Name"
        - $ref: "#/components/parameters/Reference"
        - $ref: "#/components/parameters/Registry"
        - $ref: "#/components/parameters/OciNamespace"
        - $ref: "#/components/parameters/Accept"
        - $ref: "#/components/parameters/CacheControl"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/Authorization"
        - $ref: "#/components/parameters/CorrelationId"
      security: &optional_credential
        - {}
        - UpstreamCredential: []
      responses:
        "200":
          description: The unchanged manifest, with its own media type.
          headers: &manifest_headers
            Docker-Content-Digest: { $ref: "#/components/headers/ContentDigest" }
            Docker-Distribution-Api-Version: { $ref: "#/components/headers/DistributionApiVersion" }
            Content-Length: { $ref: "#/components/headers/ContentLength" }
            ETag: { $ref: "#/components/headers/ETag" }
            OCI-Namespace: { $ref: "#/components/headers/OciNamespace" }
            Cache-Status: { $ref: "#/components/headers/CacheStatus" }
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
          content:
            application/vnd.oci.image.manifest.v1+json:
              schema: { $ref: "#/components/schemas/Manifest" }
              example: &image_manifest
                schemaVersion: 2
                mediaType: application/vnd.oci.image.manifest.v1+json
                artifactType: text/plain
                config:
                  mediaType: application/vnd.oci.empty.v1+json
                  digest: sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a
                  size: 2
                layers:
                  - mediaType: text/plain
                    digest: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
                    size: 17
            application/vnd.oci.image.index.v1+json:
              schema: { $ref: "#/components/schemas/Manifest" }
              example: &image_index
                schemaVersion: 2
                mediaType: application/vnd.oci.image.index.v1+json
                manifests:
                  - mediaType: application/vnd.oci.image.manifest.v1+json
                    digest: sha256:151d6fa038e2310ce61a8d19738061032ef8cb3951f05466a321c0c9fc077ceb
                    size: 386
                    platform: { architecture: amd64, os: linux }
            application/vnd.docker.distribution.manifest.v2+json:
              schema: { $ref: "#/components/schemas/Manifest" }
              example:
                schemaVersion: 2
                mediaType: application/vnd.docker.distribution.manifest.v2+json
                config:
                  mediaType: application/vnd.docker.container.image.v1+json
                  digest: sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a
                  size: 2
                layers:
                  - mediaType: application/vnd.docker.image.rootfs.diff.tar.gzip
                    digest: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
                    size: 17
            application/vnd.docker.distribution.manifest.list.v2+json:
              schema: { $ref: "#/components/schemas/Manifest" }
              example:
                schemaVersion: 2
                mediaType: application/vnd.docker.distribution.manifest.list.v2+json
                manifests:
                  - mediaType: application/vnd.docker.distribution.manifest.v2+json
                    digest: sha256:151d6fa038e2310ce61a8d19738061032ef8cb3951f05466a321c0c9fc077ceb
                    size: 386
                    platform: { architecture: amd64, os: linux }
        "304": { $ref: "#/components/responses/NotModified" }
        "400": { $ref: "#/components/responses/OciBadRequest" }
        "401": { $ref: "#/components/responses/OciUnauthorized" }
        "403": { $ref: "#/components/responses/OciDenied" }
        "404": { $ref: "#/components/responses/OciManifestUnknown" }
        "412": { $ref: "#/components/responses/OciPreconditionFailed" }
        "500": { $ref: "#/components/responses/OciInternalError" }
        "502": { $ref: "#/components/responses/OciUnavailable" }
    head:
      operationId: head_manifest
      x-handler: get_manifest
      tags: [mirror]
      summary: Get a manifest's digest, size and media type
      description: Same errors as `GET`, without a body.
      parameters: *manifest_parameters
      security: *optional_credential
      responses:
        "200":
          description: The manifest exists. `Content-Type` is its media type.
          headers: *manifest_headers
        "304": { $ref: "#/components/responses/NotModified" }
        "400": { $ref: "#/components/responses/OciBadRequest" }
        "401": { $ref: "#/components/responses/OciUnauthorized" }
        "403": { $ref: "#/components/responses/OciDenied" }
        "404": { $ref: "#/components/responses/OciManifestUnknown" }
        "412": { $ref: "#/components/responses/OciPreconditionFailed" }
        "500": { $ref: "#/components/responses/OciInternalError" }
        "502": { $ref: "#/components/responses/OciUnavailable" }

  /v2/{name}/blobs/{digest}:
    get:
      operationId: get_blob
      tags: [mirror]
      summary: Get a blob or ranges of it
      description: |
        OCI distribution-spec, end-2. Supports ranges (RFC 9110, section 14). The response to a single satisfiable range is always 206,
        unless `If-Range` does not match; then it is the whole blob. Responses to Ollama also have the blob's URL at this node as `Location`.
      parameters: &blob_parameters
        - $ref: "#/components/parameters/Name"
        - $ref: "#/components/parameters/Digest"
        - $ref: "#/components/parameters/Registry"
        - $ref: "#/components/parameters/OciNamespace"
        - $ref: "#/components/parameters/Range"
        - $ref: "#/components/parameters/IfRange"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/Authorization"
        - $ref: "#/components/parameters/CorrelationId"
      security: *optional_credential
      responses:
        "200":
          description: The whole blob.
          headers: &blob_headers
            Docker-Content-Digest: { $ref: "#/components/headers/ContentDigest" }
            Docker-Distribution-Api-Version: { $ref: "#/components/headers/DistributionApiVersion" }
            Content-Length: { $ref: "#/components/headers/ContentLength" }
            Accept-Ranges: { $ref: "#/components/headers/AcceptRanges" }
            ETag: { $ref: "#/components/headers/ETag" }
            OCI-Namespace: { $ref: "#/components/headers/OciNamespace" }
            Cache-Status: { $ref: "#/components/headers/CacheStatus" }
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
          content: &whole_content
            application/octet-stream:
              schema: { $ref: "#/components/schemas/Bytestream" }
              example: "hello from peerd\n"
        "206":
          description: |
            One range, given in `Content-Range`, or several as a `multipart/byteranges` body, where each part has its own
            `Content-Range`.
          headers:
            <<: *blob_headers
            Content-Range: { $ref: "#/components/headers/ContentRange" }
          content: &ranged_content
            application/octet-stream:
              schema: { $ref: "#/components/schemas/Bytestream" }
              example: hello
            multipart/byteranges:
              schema: { $ref: "#/components/schemas/Bytestream" }
              example: "\r\n--3d6b6a416f9b5\r\nContent-Type: application/octet-stream\r\nContent-Range: bytes 0-4/17\r\n\r\nhello\r\n\
                --3d6b6a416f9b5\r\nContent-Type: application/octet-stream\r\nContent-Range: bytes 11-15/17\r\n\r\npeerd\r\n\
                --3d6b6a416f9b5--\r\n"
        "304": { $ref: "#/components/responses/NotModified" }
        "400": { $ref: "#/components/responses/OciBadRequest" }
        "401": { $ref: "#/components/responses/OciUnauthorized" }
        "403": { $ref: "#/components/responses/OciDenied" }
        "404": { $ref: "#/components/responses/OciBlobUnknown" }
        "408": { $ref: "#/components/responses/OciOverloaded" }
        "412": { $ref: "#/components/responses/OciPreconditionFailed" }
        "416": { $ref: "#/components/responses/OciRangeNotSatisfiable" }
        "500": { $ref: "#/components/responses/OciInternalError" }
        "502": { $ref: "#/components/responses/OciUnavailable" }
    head:
      operationId: head_blob
      x-handler: get_blob
      tags: [mirror]
      summary: Get a blob's size
      description: "Ignores `Range` and `If-Range`. Same errors as `GET`, without a body."
      parameters: *blob_parameters
      security: *optional_credential
      responses:
        "200":
          description: The blob exists.
          headers: *blob_headers
        "304": { $ref: "#/components/responses/NotModified" }
        "400": { $ref: "#/components/responses/OciBadRequest" }
        "401": { $ref: "#/components/responses/OciUnauthorized" }
        "403": { $ref: "#/components/responses/OciDenied" }
        "404": { $ref: "#/components/responses/OciBlobUnknown" }
        "408": { $ref: "#/components/responses/OciOverloaded" }
        "412": { $ref: "#/components/responses/OciPreconditionFailed" }
        "500": { $ref: "#/components/responses/OciInternalError" }
        "502": { $ref: "#/components/responses/OciUnavailable" }

  /v2/{name}/referrers/{digest}:
    get:
      operationId: list_referrers
      tags: [mirror]
      summary: List the signatures and other referrers of a manifest
      description: |
        OCI distribution-spec, end-12. The node passes each request to the registry, with its query, and caches nothing. A 404 means that
        the registry lacks this API; clients then read the tag `sha256-<hex>`. All other failures have another status, also for that tag.
      parameters: &referrers_parameters
        - $ref: "#/components/parameters/Name"
        - $ref: "#/components/parameters/Digest"
        - name: artifactType
          in: query
          description: List only referrers of this type, if the registry supports the filter.
          x-read-from-request: true
          schema: { type: string }
          example: application/vnd.dev.sigstore.bundle.v0.3+json
        - $ref: "#/components/parameters/Registry"
        - $ref: "#/components/parameters/OciNamespace"
        - $ref: "#/components/parameters/Authorization"
        - $ref: "#/components/parameters/CorrelationId"
      security: *optional_credential
      responses:
        "200":
          description: The registry's unchanged page.
          headers: &referrers_headers
            Docker-Distribution-Api-Version: { $ref: "#/components/headers/DistributionApiVersion" }
            OCI-Namespace: { $ref: "#/components/headers/OciNamespace" }
            Link:
              description: The next page, at this node. The last page has none.
              schema: { type: string }
              example: </v2/library/app/referrers/sha256:151d…?last=2&ns=docker.io>; rel="next"
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
            OCI-Filters-Applied:
              description: The filters that the registry has applied.
              schema: { type: string }
              example: artifactType
          content:
            application/vnd.oci.image.index.v1+json:
              schema: { $ref: "#/components/schemas/Manifest" }
              example:
                schemaVersion: 2
                mediaType: application/vnd.oci.image.index.v1+json
                manifests:
                  - mediaType: application/vnd.oci.image.manifest.v1+json
                    artifactType: application/vnd.dev.sigstore.bundle.v0.3+json
                    digest: sha256:151d6fa038e2310ce61a8d19738061032ef8cb3951f05466a321c0c9fc077ceb
                    size: 386
        "400": { $ref: "#/components/responses/OciBadRequest" }
        "401": { $ref: "#/components/responses/OciUnauthorized" }
        "403": { $ref: "#/components/responses/OciListDenied" }
        "404": { $ref: "#/components/responses/OciListUnknown" }
        "500": { $ref: "#/components/responses/OciInternalError" }
        "502": { $ref: "#/components/responses/OciListUnavailable" }
    head:
      operationId: head_referrers
      x-handler: list_referrers
      tags: [mirror]
      summary: List referrers, headers only
      parameters: *referrers_parameters
      security: *optional_credential
      responses:
        "200":
          description: The registry has the list.
          headers: *referrers_headers
        "400": { $ref: "#/components/responses/OciBadRequest" }
        "401": { $ref: "#/components/responses/OciUnauthorized" }
        "403": { $ref: "#/components/responses/OciListDenied" }
        "404": { $ref: "#/components/responses/OciListUnknown" }
        "500": { $ref: "#/components/responses/OciInternalError" }
        "502": { $ref: "#/components/responses/OciListUnavailable" }

  /v2/{name}/tags/list:
    get:
      operationId: list_tags
      tags: [mirror]
      summary: List the tags of a repository
      description: |
        OCI distribution-spec, end-8. The node passes each request to the registry, with its query, and caches nothing. It sends only the
        client's credential, never its own.
      parameters: &tags_parameters
        - $ref: "#/components/parameters/Name"
        - name: n
          in: query
          description: The maximum number of tags on a page.
          x-read-from-request: true
          schema: { type: integer, minimum: 0 }
          example: 2
        - name: last
          in: query
          description: List the tags after this one.
          x-read-from-request: true
          schema: { type: string }
          example: v0
        - $ref: "#/components/parameters/Registry"
        - $ref: "#/components/parameters/OciNamespace"
        - $ref: "#/components/parameters/Authorization"
        - $ref: "#/components/parameters/CorrelationId"
      security: *optional_credential
      responses:
        "200":
          description: The registry's unchanged page.
          headers: &tags_headers
            Docker-Distribution-Api-Version: { $ref: "#/components/headers/DistributionApiVersion" }
            OCI-Namespace: { $ref: "#/components/headers/OciNamespace" }
            Link:
              description: The next page, at this node. The last page has none.
              schema: { type: string }
              example: </v2/library/app/tags/list?n=2&last=v2&ns=docker.io>; rel="next"
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
          content:
            application/json:
              schema: { $ref: "#/components/schemas/TagList" }
              example: { name: library/app, tags: [v1, v2] }
        "400": { $ref: "#/components/responses/OciBadRequest" }
        "401": { $ref: "#/components/responses/OciUnauthorized" }
        "403": { $ref: "#/components/responses/OciListDenied" }
        "404": { $ref: "#/components/responses/OciListUnknown" }
        "500": { $ref: "#/components/responses/OciInternalError" }
        "502": { $ref: "#/components/responses/OciListUnavailable" }
    head:
      operationId: head_tags
      x-handler: list_tags
      tags: [mirror]
      summary: List tags, headers only
      parameters: *tags_parameters
      security: *optional_credential
      responses:
        "200":
          description: The registry has the list.
          headers: *tags_headers
        "400": { $ref: "#/components/responses/OciBadRequest" }
        "401": { $ref: "#/components/responses/OciUnauthorized" }
        "403": { $ref: "#/components/responses/OciListDenied" }
        "404": { $ref: "#/components/responses/OciListUnknown" }
        "500": { $ref: "#/components/responses/OciInternalError" }
        "502": { $ref: "#/components/responses/OciListUnavailable" }

  /v2/token:
    get:
      operationId: get_token
      tags: [login]
      summary: Get a token
      description: |
        Docker's token authentication, with a password in `Authorization` or without a secret. peerd checks nothing here: the token
        contains the secret, so protect it like a password. peerd logs in at the registry when a request brings the token.

        With `retry` in the query, peerd does not repeat a login that has just failed with the same secret.
        The response is 404 unless both the client's address and `Host` are on loopback, and always on `--hub-addr`.
      parameters: &token_parameters
        - name: service
          in: query
          required: true
          description: The registry that the token is for. For any other, it counts as no credential.
          x-read-from-request: true
          schema: { type: string }
          example: ghcr.io
        - $ref: "#/components/parameters/CorrelationId"
      security: *optional_credential
      responses: &token_responses
        "200":
          description: A token that does not expire.
          headers:
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Token" }
              example: { token: peerd.5f1d3c9a7b204e68.676863722e696f., access_token: peerd.5f1d3c9a7b204e68.676863722e696f. }
        "400": { $ref: "#/components/responses/OciBadRequest" }
        "404": { $ref: "#/components/responses/OciUnsupported" }
    head:
      operationId: head_token
      x-handler: get_token
      tags: [login]
      summary: Get a token, headers only
      parameters: *token_parameters
      security: *optional_credential
      responses: *token_responses
    post:
      operationId: post_token
      x-handler: get_token
      tags: [login]
      summary: Get a token for a form
      description: |
        The same with OAuth 2, which containerd tries first.
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      requestBody:
        required: true
        content:
          application/x-www-form-urlencoded:
            schema: { $ref: "#/components/schemas/TokenForm" }
            example: { service: ghcr.io, grant_type: password, username: user, password: secret }
      responses: *token_responses

  /v2/:
    get:
      operationId: get_version
      tags: [mirror]
      summary: Check API version
      description: |
        OCI distribution-spec, end-1. Clients send this request first to check that the server supports the protocol.

        A request with the `Cache-Control` of peerd's `hosts.toml` entries (`max-stale`) gets a 404. `nerdctl login` sends
        it to each host of such a file, and would take a 200 for the registry's acceptance of any password.
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses: &version_responses
        "200":
          description: The server supports version 2 of the API.
          headers:
            Docker-Distribution-Api-Version: { $ref: "#/components/headers/DistributionApiVersion" }
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
        "404": { $ref: "#/components/responses/OciUnsupported" }
    head:
      operationId: head_version
      x-handler: get_version
      tags: [mirror]
      summary: Check API version, headers only
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses: *version_responses

  /v2:
    get:
      operationId: get_version_without_slash
      x-handler: get_version
      tags: [mirror]
      summary: Check API version, without the slash
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses: *version_responses
    head:
      operationId: head_version_without_slash
      x-handler: get_version
      tags: [mirror]
      summary: Check API version, without the slash, headers only
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses: *version_responses
    post: &refused_write
      operationId: post_version
      x-handler: refuse_write
      tags: [unsupported]
      summary: Not supported, because the mirror is read-only
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "405": { $ref: "#/components/responses/OciMethodNotAllowed" }
    put:
      <<: *refused_write
      operationId: put_version
    patch:
      <<: *refused_write
      operationId: patch_version
    delete:
      <<: *refused_write
      operationId: delete_version

  /v2/{path}:
    get:
      operationId: get_unknown
      x-handler: refuse_unknown
      tags: [unsupported]
      summary: Unsupported registry endpoints
      description: For the catalogue and all other paths, a 404 makes clients fall back to the registry.
      parameters: &below_parameters
        - name: path
          in: path
          required: true
          description: Any other path under `/v2/`.
          x-takes-slashes: true
          x-read-from-request: true
          schema: { type: string }
          example: _catalog
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "404": { $ref: "#/components/responses/OciUnsupported" }
    head:
      operationId: head_unknown
      x-handler: refuse_unknown
      tags: [unsupported]
      summary: Unsupported registry endpoints
      parameters: *below_parameters
      responses:
        "404": { $ref: "#/components/responses/OciUnsupported" }
    post: &refused_write_below
      operationId: post_upload
      x-handler: refuse_write
      tags: [unsupported]
      summary: Not supported, because the mirror is read-only
      parameters: *below_parameters
      responses:
        "405": { $ref: "#/components/responses/OciMethodNotAllowed" }
    put:
      <<: *refused_write_below
      operationId: put_upload
    patch:
      <<: *refused_write_below
      operationId: patch_upload
    delete:
      <<: *refused_write_below
      operationId: delete_upload

  /blobs/{url}:
    get:
      operationId: get_file
      tags: [files]
      summary: Get a file by URL
      description: |
        Supports ranges (RFC 9110, section 14). The response to a single satisfiable range is always 206, unless `If-Range` does not match;
        then it is the whole file. If upstream responds 401, 403 or 404, so does the node. If a file changes upstream, a response never
        mixes its versions.

        Other headers, such as `Accept` or a token, go to upstream. If they change its response, only clients that send the same ones share
        the file. Upstream's headers, such as `Content-Disposition`, go to the client, except cookies and those about upstream's address.
      parameters: &file_parameters
        - name: url
          in: path
          required: true
          description: |
            An `http` or `https` URL with its query string, either unchanged or percent-encoded as a whole. The node sends it upstream
            byte for byte, because a different escape would invalidate a signature.
          x-takes-slashes: true
          x-read-from-request: true
          schema: { type: string }
          examples:
            signed:
              summary: a SAS URL as sent by overlaybd
              value: https://account.blob.core.windows.net/layers/hello.txt?sv=2024-08-04&se=2030-01-01&sr=b&sp=r&sig=c2lnbmF0dXJl
            escaped:
              summary: a URL that is percent-encoded as a whole
              value: https%3A%2F%2Faccount.blob.core.windows.net%2Flayers%2Fhello.txt
        - $ref: "#/components/parameters/Range"
        - $ref: "#/components/parameters/IfRange"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfModifiedSince"
        - $ref: "#/components/parameters/IfUnmodifiedSince"
        - name: x-ms-range
          in: header
          description: Replaces `Range`, as in Azure Storage.
          x-read-from-request: true
          schema: { type: string }
          example: bytes=0-4
        - name: x-ms-version
          in: header
          description: The version of Azure Storage's API. The node sends it upstream, because a token is refused without it.
          x-read-from-request: true
          schema: { type: string }
          example: "2023-11-03"
        - $ref: "#/components/parameters/Authorization"
        - $ref: "#/components/parameters/CorrelationId"
      security: *optional_credential
      responses:
        "200":
          description: The whole file.
          headers: &file_headers
            Content-Length: { $ref: "#/components/headers/ContentLength" }
            Accept-Ranges: { $ref: "#/components/headers/AcceptRanges" }
            ETag: { $ref: "#/components/headers/ETag" }
            Last-Modified: { $ref: "#/components/headers/LastModified" }
            Content-Encoding: { $ref: "#/components/headers/ContentEncoding" }
            Cache-Status: { $ref: "#/components/headers/CacheStatus" }
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
          content: *whole_content
        "206":
          description: |
            One range, given in `Content-Range`, or several as a `multipart/byteranges` body, where each part has its own
            `Content-Range`.
          headers:
            <<: *file_headers
            Content-Range: { $ref: "#/components/headers/ContentRange" }
          content: *ranged_content
        "304": { $ref: "#/components/responses/NotModified" }
        "307": { $ref: "#/components/responses/Detour" }
        "400": { $ref: "#/components/responses/BadUrl" }
        "401": { $ref: "#/components/responses/UpstreamUnauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/UpstreamNotFound" }
        "412": { $ref: "#/components/responses/PreconditionFailed" }
        "416": { $ref: "#/components/responses/RangeNotSatisfiable" }
        "500": { $ref: "#/components/responses/InternalError" }
        "502": { $ref: "#/components/responses/BadGateway" }
        "503": { $ref: "#/components/responses/UpstreamBusy" }
    head:
      operationId: head_file
      x-handler: get_file
      tags: [files]
      summary: Get a file's size and validator
      description: "Ignores `Range` and `If-Range`. Same errors as `GET`, without a body."
      parameters: *file_parameters
      security: *optional_credential
      responses:
        "200":
          description: The file exists.
          headers: *file_headers
        "304": { $ref: "#/components/responses/NotModified" }
        "307": { $ref: "#/components/responses/Detour" }
        "400": { $ref: "#/components/responses/BadUrl" }
        "401": { $ref: "#/components/responses/UpstreamUnauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/UpstreamNotFound" }
        "412": { $ref: "#/components/responses/PreconditionFailed" }
        "500": { $ref: "#/components/responses/InternalError" }
        "502": { $ref: "#/components/responses/BadGateway" }
        "503": { $ref: "#/components/responses/UpstreamBusy" }

  /hf/{target}:
    get:
      operationId: get_from_hub
      x-handler: ask_hub
      tags: [hub]
      summary: Get a file or metadata of a model
      description: |
        For clients with `HF_ENDPOINT=http://127.0.0.1:5000/hf`. Each hub in `--hub` has such a path under its own name.

        Nodes cache files (`…/resolve/REVISION/PATH`), and answer `revision`, `tree`, `refs` and `paths-info` from what they know about a
        repository. Branches and descriptions (`--tag-ttl`) and access (`--consent-ttl`) are checked again after five seconds by default.
        While the hub is unreachable or responds 429, nodes serve what they have cached.
        Nodes remove offers of Xet storage from the hub's responses, so that clients download from this node.

        Requests without a token can read public repositories. For all others the hub checks the client's own token, and the node returns
        the hub's errors unchanged, with `X-Error-Code`. The node forwards all other reads to the hub without caching the response.
      parameters: &hub_parameters
        - name: target
          in: path
          required: true
          description: The path and query string of a request to the hub.
          x-takes-slashes: true
          x-read-from-request: true
          schema: { type: string }
          examples:
            file:
              summary: a file of a model
              value: sentence-transformers/all-MiniLM-L6-v2/resolve/main/config.json
            list:
              summary: the files of a data set
              value: api/datasets/rajpurkar/squad/tree/main?recursive=true
        - $ref: "#/components/parameters/Range"
        - $ref: "#/components/parameters/IfRange"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/Authorization"
        - $ref: "#/components/parameters/CorrelationId"
      security: *optional_credential
      responses:
        "200":
          description: The whole file, or the hub's response.
          headers: &hub_headers
            Content-Length: { $ref: "#/components/headers/ContentLength" }
            Accept-Ranges: { $ref: "#/components/headers/AcceptRanges" }
            ETag: { $ref: "#/components/headers/HubETag" }
            Link: { $ref: "#/components/headers/NextPage" }
            X-Repo-Commit: { $ref: "#/components/headers/RepoCommit" }
            X-Linked-Etag: { $ref: "#/components/headers/HubETag" }
            X-Linked-Size: { $ref: "#/components/headers/LinkedSize" }
            Docker-Content-Digest: { $ref: "#/components/headers/ContentDigest" }
            Cache-Status: { $ref: "#/components/headers/CacheStatus" }
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
          content: *whole_content
        "206":
          description: One range of a file, or several.
          headers:
            <<: *hub_headers
            Content-Range: { $ref: "#/components/headers/ContentRange" }
          content: *ranged_content
        "304": { $ref: "#/components/responses/NotModified" }
        "400": { $ref: "#/components/responses/BadReference" }
        "401": { $ref: "#/components/responses/HubUnauthorized" }
        "403": { $ref: "#/components/responses/HubForbidden" }
        "404": { $ref: "#/components/responses/HubNotFound" }
        "412": { $ref: "#/components/responses/PreconditionFailed" }
        "416": { $ref: "#/components/responses/RangeNotSatisfiable" }
        "429": { $ref: "#/components/responses/HubBusy" }
        "500": { $ref: "#/components/responses/InternalError" }
        "502": { $ref: "#/components/responses/BadGateway" }
    head:
      operationId: head_from_hub
      x-handler: ask_hub
      tags: [hub]
      summary: Get a file's size, commit and ETag
      description: "The status is 200 even for large files, for which hubs redirect to their storage. Same errors as `GET`, without a body."
      parameters: *hub_parameters
      security: *optional_credential
      responses:
        "200":
          description: The file exists.
          headers: *hub_headers
        "304": { $ref: "#/components/responses/NotModified" }
        "400": { $ref: "#/components/responses/BadReference" }
        "401": { $ref: "#/components/responses/HubUnauthorized" }
        "403": { $ref: "#/components/responses/HubForbidden" }
        "404": { $ref: "#/components/responses/HubNotFound" }
        "412": { $ref: "#/components/responses/PreconditionFailed" }
        "429": { $ref: "#/components/responses/HubBusy" }
        "500": { $ref: "#/components/responses/InternalError" }
        "502": { $ref: "#/components/responses/BadGateway" }
    post:
      operationId: post_to_hub
      tags: [hub]
      summary: Get details of files in a repository
      description: |
        The node accepts only `api/…/paths-info`, which changes nothing. Send uploads and other changes to the hub itself, without
        `HF_ENDPOINT`.
      parameters:
        - name: target
          in: path
          required: true
          description: Same as for `GET`.
          x-takes-slashes: true
          x-read-from-request: true
          schema: { type: string }
          example: api/models/sentence-transformers/all-MiniLM-L6-v2/paths-info/main
        - $ref: "#/components/parameters/Authorization"
        - $ref: "#/components/parameters/CorrelationId"
      requestBody:
        required: true
        content:
          application/x-www-form-urlencoded:
            schema: { $ref: "#/components/schemas/PathsForm" }
            example: { paths: config.json }
      security: *optional_credential
      responses:
        "200":
          description: The hub's response.
          headers:
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
          content: *whole_content
        "401": { $ref: "#/components/responses/HubUnauthorized" }
        "403": { $ref: "#/components/responses/HubForbidden" }
        "404": { $ref: "#/components/responses/HubNotFound" }
        "405": { $ref: "#/components/responses/HubReadOnly" }
        "429": { $ref: "#/components/responses/HubBusy" }
        "500": { $ref: "#/components/responses/InternalError" }
        "502": { $ref: "#/components/responses/BadGateway" }

  /healthz:
    get:
      operationId: get_health
      tags: [operations]
      summary: Liveness probe
      parameters: &probe_parameters
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The process is running.
          headers: &common_headers
            X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
            X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
          content:
            text/plain:
              schema: { type: string }
              example: "ok\n"
    head:
      operationId: head_health
      x-handler: get_health
      tags: [operations]
      summary: Liveness probe, headers only
      parameters: *probe_parameters
      responses:
        "200":
          description: The process is running.
          headers: *common_headers

  /readyz:
    get:
      operationId: get_readiness
      tags: [operations]
      summary: Readiness probe
      description: A node is not ready while it starts or drains. It can be ready without any other node.
      parameters: *probe_parameters
      responses:
        "200":
          description: The node is ready for requests.
          headers: *common_headers
          content:
            text/plain:
              schema: { type: string }
              example: "ready\n"
        "503": { $ref: "#/components/responses/NotReady" }
    head:
      operationId: head_readiness
      x-handler: get_readiness
      tags: [operations]
      summary: Readiness probe, headers only
      parameters: *probe_parameters
      responses:
        "200":
          description: The node is ready for requests.
          headers: *common_headers
        "503": { $ref: "#/components/responses/NotReady" }

  /metrics/prometheus:
    get:
      operationId: get_metrics
      tags: [operations]
      summary: Metrics for Prometheus
      parameters:
        - $ref: "#/components/parameters/Accept"
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: Metrics in the text format, or in OpenMetrics if `Accept` contains it.
          headers: *common_headers
          content:
            text/plain:
              schema: { type: string }
              example: |
                # HELP peerd_served_bytes_total Bytes sent to this node's clients, by where they came from.
                # TYPE peerd_served_bytes_total counter
                peerd_served_bytes_total{source="cache"} 1.7301504e+07
                peerd_served_bytes_total{source="peer"} 6.4000321e+07
            application/openmetrics-text:
              schema: { type: string }
              example: |
                # HELP peerd_served_bytes Bytes sent to this node's clients, by where they came from.
                # TYPE peerd_served_bytes counter
                peerd_served_bytes_total{source="cache"} 1.7301504e+07
                # EOF

  /:
    get:
      operationId: get_page
      tags: [page]
      summary: Get the live status page
      description: Shows members, transfers, bytes by source and saved upstream traffic. Updates itself through `/api/v1/events`.
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The page. It loads nothing from other servers.
          headers: &page_headers
            <<: *common_headers
            Content-Security-Policy: { $ref: "#/components/headers/ContentSecurityPolicy" }
          content:
            text/html:
              schema: { type: string }
              example: "<!doctype html><title>peerd</title>…"

  /page/{file}:
    get:
      operationId: get_page_asset
      tags: [page]
      summary: Get a file of the live status page
      parameters:
        - name: file
          in: path
          required: true
          description: The file's name.
          schema: { type: string }
          example: page.css
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The file.
          headers: *common_headers
          content:
            text/css:
              schema: { type: string }
              example: "body { margin: 0; }\n"
            text/javascript:
              schema: { type: string }
              example: "new EventSource(\"api/v1/events\");\n"
            image/svg+xml:
              schema: { type: string }
              example: "<svg xmlns=\"http://www.w3.org/2000/svg\"/>"
            text/plain:
              schema: { type: string }
              example: The MIT License
        "404": { $ref: "#/components/responses/AssetNotFound" }

  /api/v1/status:
    get:
      operationId: get_status
      tags: [operations]
      summary: Get this node's status
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The node's status.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Status" }
              example: &status
                node:
                  name: node-a
                  zone: westeurope-1
                  version: 0.9.0
                  state: ready
                  membership: serf
                  doors: { http: "127.0.0.1:5000", metrics: "0.0.0.0:5004", hub: null, peer: "10.1.0.4:5001", gossip: "10.1.0.4:5002" }
                  started_at: "2025-06-01T08:00:00Z"
                  uptime_seconds: 5025.2
                  containerd_asked_at: "2025-06-01T09:21:40Z"
                  containerd_fault: null
                  unmirrored: null
                cache: { used_bytes: 134217728, quota_bytes: 10737418240, limit_bytes: 10737418240, min_free_bytes: 21474836480, dir: /var/lib/peerd, free_bytes: 64424509440, contents: 7, chunks: 131 }
                bytes:
                  served: { cache: 17301504, containerd: 0, peer: 64000321, upstream: 3145728 }
                  received: { peer: 64000321, upstream: 3145728 }
                  uploaded: 25165824
                containerd: { blobs: 64, size_bytes: 880803840 }
                members: { alive: 3, failed: 0, left: 1, absent: 0 }
                transfers: 1
                saved_upstream_bytes: 81301825
                balance: { delivered: 84447553, repeated: 0, prepared: 0, unused_prepared: 0, upstream: 3145728, bypassed: 0 }
                report: { nodes: 1, findings: [], unknown: [], remedy: null }
                recent_errors:
                  - { at: "2025-06-01T09:20:11Z", message: "account.blob.core.windows.net keeps answering 503", count: 3 }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/members:
    get:
      operationId: list_members
      tags: [operations]
      summary: List the members of the cluster
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: All known members by name, including this node and members that failed or left recently.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/MemberList" }
              example: &members
                not_joined: []
                members:
                  - name: node-a
                    zone: westeurope-1
                    state: alive
                    me: true
                    peer_address: "10.1.0.4:5001"
                    gossip_address: "10.1.0.4:5002"
                    version: 0.9.0
                    keys: 138
                    filter_version: "1767225600000.2.17"
                    round_trip_seconds: null
                    load:
                      cache_used_bytes: 134217728
                      cache_quota_bytes: 10737418240
                      cache_limit_bytes: 10737418240
                      served: { cache: 17301504, containerd: 0, peer: 64000321, upstream: 3145728 }
                      received: { peer: 64000321, upstream: 3145728 }
                      uploaded: 25165824
                      balance: { delivered: 84447553, repeated: 0, prepared: 0, unused_prepared: 0, upstream: 3145728, bypassed: 0 }
                      totals: { node: node-a, since: "2025-06-01T09:00:00Z", delivered_bytes: 84447553, upstream_bytes: 3145728, bypassed_bytes: 0, unused_prepared_bytes: 0 }
                  - name: node-b
                    zone: westeurope-2
                    state: alive
                    me: false
                    peer_address: "10.1.0.5:5001"
                    gossip_address: "10.1.0.5:5002"
                    version: 0.9.0
                    keys: 4211
                    filter_version: "1767225590000.5.3"
                    round_trip_seconds: 0.0011
                    load: null
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/savings:
    get:
      operationId: get_savings
      tags: [operations]
      summary: Show what the cluster has saved
      description: Asks all live members, which takes at most 20 seconds. `totals` survives restarts, and in the other sums each node counts since its own start.
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The sums over the nodes that answered.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Savings" }
              example: { nodes: 4, unanswered: [], served_bytes: 201326592, delivered_bytes: 268435456, unused_prepared_bytes: 0, upstream_bytes: 67108864, bypassed_bytes: 0, saved_share: 0.75, totals: { nodes: [{ node: node-a, since: "2025-06-01T09:23:45Z", delivered_bytes: 536870912, upstream_bytes: 67108864, bypassed_bytes: 0, unused_prepared_bytes: 0 }], not_counted: [], delivered_bytes: 536870912, upstream_bytes: 67108864, bypassed_bytes: 0, unused_prepared_bytes: 0, saved_share: 0.875 } }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/findings:
    get:
      operationId: get_findings
      tags: [operations]
      summary: List what keeps nodes from sharing
      description: Asks all live members, which takes at most 20 seconds. `/api/v1/status` has the findings of this node alone.
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The findings of the nodes that answered.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Report" }
              example:
                nodes: 3
                findings:
                  - verdict: warning
                    subject: registry.example
                    seen: "downloads bypassed peerd: it is not mirrored"
                    advice: add it to --hosts, which lets all clients reach it through peerd
                    lines: []
                    size_bytes: 67108864
                    addition: { option: hosts, value: registry.example }
                    nodes: [node-a, node-b]
                unknown:
                  - { why: it did not respond in time, nodes: [node-d] }
                remedy: "--hosts 'docker.io registry.example'"
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/items:
    get:
      operationId: list_items
      tags: [operations]
      summary: List images, files and models by name
      description: |
        What this node has in its cache and in containerd's store, as `peerd ls` shows it. An image includes its layers, and a model its files.

        Names depend on `--consent`. With `cluster` all known names are shown, with `upstream` none, and with `auto` those under which a client
        got the content without a credential or a query. Other content is listed without a name. With `X-Peerd-Key-Proof`, the images in
        containerd also have their names.
      parameters:
        - $ref: "#/components/parameters/AllNodes"
        - $ref: "#/components/parameters/ImageFilter"
        - name: search
          in: query
          description: >-
            Only items with this text in their name, ID or source, in any case. Twelve or more digits of a digest or key also find the images and
            models that contain it. A name that the client may not see matches nothing.
          schema: { type: string, maxLength: 1000 }
          example: app
        - $ref: "#/components/parameters/KeyProof"
        - name: limit
          in: query
          description: Maximum number of items.
          schema: { type: integer, minimum: 1, maximum: 10000, default: 1000 }
          example: 100
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The items, most recently read first.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/ItemList" }
              example:
                items:
                  - kind: image
                    name: docker.io/library/app:v1
                    id: sha256:151d6fa038e2310ce61a8d19738061032ef8cb3951f05466a321c0c9fc077ceb
                    source: docker.io
                    size_bytes: 67108864
                    held_bytes: 67108864
                    nodes: 3
                    complete_nodes: 2
                    last_read_at: "2025-06-01T09:23:45Z"
                    states: { containerd: 1, prepared: 1, cached: 0, partly_cached: 1, manifest_only: 0, unknown: 0 }
                total: 1
                nodes: 3
                missing:
                  - { reason: no_answer, count: 1, names: [node-d] }
                holders: null
        "422": { $ref: "#/components/responses/Unprocessable" }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/pulls:
    get:
      operationId: list_pulls
      tags: [operations]
      summary: List image pulls
      description: |
        The pulls by containerd and by `peerd pull`: how long each took, where its layers came from, and what it mostly waited for, as
        `peerd pulls` shows it. Each node remembers its last 1,000 pulls, also after a restart.

        An image has its name if `/api/v1/items` would show that name, or if the request has `X-Peerd-Key-Proof`.
      parameters:
        - $ref: "#/components/parameters/AllNodes"
        - $ref: "#/components/parameters/ImageFilter"
        - $ref: "#/components/parameters/KeyProof"
        - name: limit
          in: query
          description: Maximum number of pulls.
          schema: { type: integer, minimum: 1, maximum: 10000, default: 100 }
          example: 20
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The pulls, newest first.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/PullList" }
              example:
                pulls:
                  - node: node-b
                    image: docker.io/library/app:v1
                    registry: docker.io
                    digest: sha256:151d6fa038e2310ce61a8d19738061032ef8cb3951f05466a321c0c9fc077ceb
                    state: complete
                    error: null
                    stale_tag: false
                    before_peerd: false
                    started_at: "2025-06-01T09:23:45Z"
                    seconds: 6.4
                    last_byte_seconds: 5.1
                    bytes: { present: 4194304, prepared: 0, cache: 0, peer: 50331648, upstream: 12582912, bypassed: 0, lazy: 0 }
                    waited_for: { kind: peer, name: node-a, seconds: 3.9 }
                nodes: 3
                missing:
                  - { reason: no_answer, count: 1, names: [node-d] }
                private_names: false
                now: "2025-06-01T09:25:00Z"
                rollout: null
        "422": { $ref: "#/components/responses/Unprocessable" }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/goals:
    get:
      operationId: list_goals
      tags: [operations]
      summary: List what is kept or prepared
      description: |
        The entries of the list `keep`, and the images that nodes prepare: on how many of the wanted nodes each is ready, and why not on the
        others. The nodes that have such goals are asked, which takes at most 20 seconds. `peerd ls` and `peerd wait` use this.
      parameters:
        - name: reference
          in: query
          description: Only the goals for this image, model or URL. An image may be named by the digest that its tag has on a node.
          schema: { type: string }
          example: ghcr.io/org/app:v1
        - $ref: "#/components/parameters/KeyProof"
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The goals, those of this node's list first.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/GoalList" }
              example:
                goals:
                  - id: 3f1c0a9e77b25f0c1a9e77b2d3dc05da
                    name: ghcr.io/org/app:v1
                    reason: kept
                    version: sha256:151d6fa038e2310ce61a8d19738061032ef8cb3951f05466a321c0c9fc077ceb
                    size_bytes: 67108864
                    wanted_nodes: 2
                    ready_nodes: 1
                    ready_for: everybody
                    done_bytes: 100663296
                    only_in_cluster: false
                    remarks:
                      - { state: fetching, why: null, count: 1, names: [node-b] }
                unanswered: []
                faults: []
        "400": { $ref: "#/components/responses/BadReference" }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/contents:
    get:
      operationId: list_contents
      tags: [operations]
      summary: List this node's cached content
      parameters:
        - name: limit
          in: query
          description: Maximum number of entries.
          schema: { type: integer, minimum: 1, maximum: 1000, default: 100 }
          example: 100
        - name: after
          in: query
          description: Start after this key, in byte order. Use `next` of the previous page.
          schema: { type: string }
          example: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: One page, sorted by key.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/ContentList" }
              example:
                contents:
                  - key: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
                    kind: blob
                    digest: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
                    size_bytes: 17
                    held_bytes: 17
                    whole: true
                    verified: true
                    media_type: text/plain
                    source: docker.io
                    last_read_at: "2025-06-01T09:23:45Z"
                  - key: url:f99fb8d9031ce9c7b99cc8ac9cf82f2dd6d4cc55715aa5c126c497328c266b02
                    kind: file
                    digest: null
                    size_bytes: 268435456
                    held_bytes: 3145728
                    whole: false
                    verified: false
                    media_type: null
                    source: account.blob.core.windows.net
                    last_read_at: null
                total: 2
                next: null
        "422": { $ref: "#/components/responses/Unprocessable" }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/contents/{key}:
    delete:
      operationId: purge_content
      tags: [operations]
      summary: Remove content from the cache
      description: |
        Removes content from the cache and from the index that other nodes use. containerd keeps its copies. For an image reference this
        removes the manifest and everything it refers to, except what other cached images need. For a URL this removes all versions,
        whatever their signature. Kept content stays for as long as it is kept.
      parameters:
        - name: key
          in: path
          required: true
          description: A key from `/api/v1/contents`, an image reference, or a URL. In the path, it is percent-encoded as a whole.
          x-takes-slashes: true
          schema: { type: string }
          examples:
            nothing:
              summary: a digest that removes nothing
              value: sha256:0000000000000000000000000000000000000000000000000000000000000000
            digest:
              summary: a digest
              value: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
            image:
              summary: an image reference
              value: docker.io/library/app:v1
            url:
              summary: a URL
              value: https://account.blob.core.windows.net/layers/hello.txt
        - name: all_nodes
          in: query
          description: Remove it from all live members, not only from this node. If the node has a `--tls-key`, this needs `X-Peerd-Key-Proof`.
          schema: { type: boolean, default: false }
          example: false
        - $ref: "#/components/parameters/KeyProof"
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: What each node removed.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Purge" }
              example:
                target: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
                forgotten_bytes: 34
                forgotten_contents: 2
                nodes:
                  - { name: node-a, forgotten_bytes: 17, forgotten_contents: 1, kept: false, error: null }
                  - { name: node-b, forgotten_bytes: 17, forgotten_contents: 1, kept: false, error: null }
                  - { name: node-c, forgotten_bytes: 0, forgotten_contents: 0, kept: false, error: "node-c:5001 did not answer within 5 s" }
        "400": { $ref: "#/components/responses/BadReference" }
        "403": { $ref: "#/components/responses/KeyProofRequired" }
        "404": { $ref: "#/components/responses/ContentNotFound" }
        "409": { $ref: "#/components/responses/ContentKept" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/transfers:
    get:
      operationId: list_transfers
      tags: [operations]
      summary: List transfers to this node's clients
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: Running transfers, oldest first, then a few that ended recently.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/TransferList" }
              example: &transfers
                transfers:
                  - id: 01JWN5T0W1
                    key: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
                    name: docker.io/library/app:v1
                    kind: blob
                    door: mirror
                    state: running
                    closed_by_client: false
                    done_bytes: 10485760
                    total_bytes: 67108864
                    source_bytes: { cache: 0, containerd: 0, peer: 9437184, upstream: 1048576 }
                    rate_bytes_per_second: 104857600.0
                    started_at: "2025-06-01T09:23:45Z"
                    correlation_id: 6f2bb1a4-6d5e-4f0a-9a53-8f1c1b0a2d11
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/history:
    get:
      operationId: get_history
      tags: [operations]
      summary: Get the bytes sent to clients over the last ten minutes
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: This node's counters, every two seconds.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/SampleList" }
              example:
                samples:
                  - { age_seconds: 2.5, served: { cache: 0, containerd: 0, peer: 0, upstream: 0 } }
                  - { age_seconds: 0.5, served: { cache: 0, containerd: 0, peer: 9437184, upstream: 1048576 } }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/images:
    get:
      operationId: list_images
      tags: [operations]
      summary: Show how often upstream sent the same bytes
      description: |
        For each image and file: the bytes that upstream has sent since the nodes started, divided by the distinct bytes among them. This is 1
        if the cluster downloaded each byte once, and N if N nodes downloaded everything from upstream. It leaves out manifests, and
        content without a version, which is not cached. It may be too low for very large content that was read in parts.

        The sum includes other members only while a client reads `/api/v1/events`, otherwise only this node.
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The 20 images and files that upstream sent most recently, newest first.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/ImageList" }
              example:
                members: 3
                images:
                  - name: docker.io/library/app
                    size_bytes: 67108864
                    upstream_bytes: 67108864
                    distinct_bytes: 67108864
                    copies: 1.0
                    last_at: "2025-06-01T09:23:45Z"
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/events:
    get:
      operationId: stream_events
      tags: [operations]
      summary: Stream changes of status, members, transfers and images
      description: |
        Server-sent events. Each event contains a complete document, so clients may connect late or miss events. The node first sends all
        four documents, then each one when it changes, at most once a second. Comment lines keep the connection alive.
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: |
            An endless stream of events. `event` is `status`, `members`, `transfers` or `images`; `data` is that document on one line.
          headers:
            <<: *common_headers
            Cache-Control:
              description: Always `no-store`.
              schema: { type: string, const: no-store }
              example: no-store
          content:
            text/event-stream:
              schema: { type: string }
              x-item-schema: { $ref: "#/components/schemas/Event" }
              example: |+
                retry: 2000

                event: members
                data: {"members": [{"name": "node-a", "zone": null, "state": "alive", "me": true, "peer_address": null, "gossip_address": null, "version": "0.9.0", "keys": 0, "round_trip_seconds": null}], "not_joined": []}

                event: transfers
                data: {"transfers": []}

                : still here

        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/preheat:
    post:
      operationId: start_preheat
      tags: [operations]
      summary: Pre-pull images and files onto nodes
      description: |
        Only one node downloads from upstream. The others start when it has finished, and download from other nodes. Of an image, each node
        gets what it needs to run it: the index, the manifests for its own platform, and their blobs.
      parameters:
        - name: X-Hub-Authorization
          in: header
          description: |
            The `Authorization` for gated and private models. This node sends it to their hubs only. The other nodes copy such models from this
            one, and check the tokens of their own clients.
          schema: { type: string }
          example: Bearer hf_token
        - $ref: "#/components/parameters/CorrelationId"
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/PreheatRequest" }
            examples:
              everywhere:
                summary: an image, on all nodes
                value: { references: ["docker.io/library/app:v1"], nodes: all }
              some:
                summary: a file, on three nodes
                value: { references: ["https://account.blob.core.windows.net/layers/hello.txt"], nodes: 3 }
      responses:
        "202":
          description: The preheat has started.
          headers:
            <<: *common_headers
            Location:
              description: The URL of its progress.
              schema: { type: string }
              example: /api/v1/preheat/01JWN5V3Q7
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Preheat" }
              example:
                id: 01JWN5V3Q7
                references: ["docker.io/library/app:v1"]
                state: running
                started_at: "2025-06-01T09:24:00Z"
                finished_at: null
                nodes:
                  - { name: node-a, state: running, done_bytes: 0, total_bytes: null, error: null, left_out: null }
                  - { name: node-b, state: waiting, done_bytes: 0, total_bytes: null, error: null, left_out: null }
        "400": { $ref: "#/components/responses/BadReference" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "500": { $ref: "#/components/responses/InternalError" }
        "503": { $ref: "#/components/responses/Busy" }

  /api/v1/preheat/{id}:
    get:
      operationId: get_preheat
      tags: [operations]
      summary: Get the progress of a preheat
      parameters:
        - name: id
          in: path
          required: true
          description: The `id` in the response of `POST /api/v1/preheat`.
          schema: { type: string }
          example: 01JWN5V3Q7
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The preheat. It remains available for a while after its end.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Preheat" }
              example:
                id: 01JWN5V3Q7
                references: ["docker.io/library/app:v1"]
                state: failed
                started_at: "2025-06-01T09:24:00Z"
                finished_at: "2025-06-01T09:24:09Z"
                nodes:
                  - { name: node-a, state: finished, done_bytes: 67110912, total_bytes: 67110912, error: null, left_out: null }
                  - name: node-b
                    left_out: null
                    state: failed
                    done_bytes: 33554432
                    total_bytes: 67110912
                    error: "the cache is full: 10.0 GiB of 10 GiB are in use; raise --cache-size"
        "404": { $ref: "#/components/responses/PreheatNotFound" }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/drill/check:
    post:
      operationId: check_at_registry
      tags: [drill]
      summary: Ask the registry about an image, as a pull would
      description: |
        The node records the response, so that it counts in an outage. It asks for the digest that runs, and for the digest that the tag
        would have in an outage. It asks for the tag only if the cluster knows no digest for it.
      parameters:
        - $ref: "#/components/parameters/PullSecret"
        - $ref: "#/components/parameters/KeyProof"
        - $ref: "#/components/parameters/CorrelationId"
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/RegistryCheckRequest" }
            example: { image: "docker.io/library/app:v1", running: [], platforms: [linux/amd64], fetch: false }
      responses:
        "200":
          description: What the registry has said.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/RegistryVerdict" }
              example: { outcome: accepted, error: null, fetched_bytes: 0 }
        "400": { $ref: "#/components/responses/BadReference" }
        "403": { $ref: "#/components/responses/KeyProofRequired" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/drill/simulation:
    post:
      operationId: simulate_pull
      tags: [drill]
      summary: Simulate a pull on a new node during an outage
      description: |
        The node decides as it does in an outage, and sends no request to the registry.
      parameters:
        - $ref: "#/components/parameters/PullSecret"
        - $ref: "#/components/parameters/KeyProof"
        - $ref: "#/components/parameters/CorrelationId"
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/SimulationRequest" }
            example: { image: "docker.io/library/app:v1", platform: linux/amd64 }
      responses:
        "200":
          description: How the pull would end.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/SimulatedPull" }
              example: { obstacle: null, nodes: 3 }
        "400": { $ref: "#/components/responses/BadReference" }
        "403": { $ref: "#/components/responses/KeyProofRequired" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "500": { $ref: "#/components/responses/InternalError" }

  /api/v1/drill/authorized:
    post:
      operationId: select_authorized
      tags: [drill]
      summary: Select the images in whose repositories a pull secret is authorized
      description: |
        These are the repositories in which the secret may work during an outage. The node sends no request to the registry.
      parameters:
        - $ref: "#/components/parameters/PullSecret"
        - $ref: "#/components/parameters/KeyProof"
        - $ref: "#/components/parameters/CorrelationId"
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/ImageNames" }
            example: { images: ["docker.io/library/app:v1"] }
      responses:
        "200":
          description: Some of the request's images.
          headers: *common_headers
          content:
            application/json:
              schema: { $ref: "#/components/schemas/ImageNames" }
              example: { images: [] }
        "400": { $ref: "#/components/responses/BadReference" }
        "403": { $ref: "#/components/responses/KeyProofRequired" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "500": { $ref: "#/components/responses/InternalError" }

  /docs:
    get:
      operationId: get_docs
      tags: [docs]
      summary: Get the API documentation
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: Swagger UI. It loads nothing from other servers.
          headers: *page_headers
          content:
            text/html:
              schema: { type: string }
              example: "<!doctype html><title>peerd: the API</title>…"

  /docs/:
    get:
      operationId: get_docs_with_slash
      tags: [docs]
      summary: Go to the API documentation
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "307":
          description: The documentation is at `/docs`.
          headers:
            <<: *common_headers
            Location:
              description: A relative URL, so that a proxy may add a path prefix.
              schema: { type: string }
              example: ../docs

  /docs/assets/{file}:
    get:
      operationId: get_docs_asset
      tags: [docs]
      summary: Get a file of the API documentation
      parameters:
        - name: file
          in: path
          required: true
          description: The file's name.
          schema: { type: string }
          example: docs.css
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The file.
          headers: *common_headers
          content:
            text/css:
              schema: { type: string }
              example: "body { margin: 0; }\n"
            text/javascript:
              schema: { type: string }
              example: "SwaggerUIBundle({ url: \"/openapi.json\" });\n"
            image/png:
              schema: { $ref: "#/components/schemas/Bytestream" }
              example: "\x89PNG…"
            text/plain:
              schema: { type: string }
              example: Apache License, Version 2.0
        "404": { $ref: "#/components/responses/AssetNotFound" }

  /openapi.json:
    get:
      operationId: get_openapi
      tags: [docs]
      summary: Get the OpenAPI document
      parameters:
        - $ref: "#/components/parameters/CorrelationId"
      responses:
        "200":
          description: The document, in OpenAPI 3.1.
          headers: *common_headers
          content:
            application/json:
              schema: { description: An OpenAPI document. }
              example: { openapi: 3.1.1, info: { title: peerd, version: "1" }, paths: {} }

components:
  securitySchemes:
    UpstreamCredential:
      type: apiKey
      in: header
      name: Authorization
      description: |
        A credential for the registry or blob store, not for peerd. The node sends it only to that host: not to other nodes, and not to
        other hosts after a redirect. It is never logged.

  parameters:
    AllNodes:
      name: all_nodes
      in: query
      description: Ask all members, not only this node. That takes at most 20 seconds.
      schema: { type: boolean, default: false }
      example: true
    ImageFilter:
      name: image
      in: query
      description: >-
        Only this image: a name as in Docker, without a tag for all its tags, or the beginning of a digest. A name that the client may not see
        matches nothing.
      schema: { type: string, minLength: 1, maxLength: 1000 }
      example: docker.io/library/app:v1
    PullSecret:
      name: X-Pull-Secret
      in: header
      description: A pod's pull secret, as `Basic` and the base64 of `name:password`. Only the image's registry and its token server get it.
      schema: { type: string, pattern: "^Basic [A-Za-z0-9+/]+=*$" }
      example: Basic dXNlcjpwYXNzd29yZA==
    KeyProof:
      name: X-Peerd-Key-Proof
      in: header
      description: >-
        Shows that the client can read the node's `--tls-key`, and so may see private names, run a drill and purge on all nodes. It is `SECONDS:MAC`: the time since the
        epoch, within a minute of the node's, and the HMAC-SHA256 of `peerd names SECONDS` in hex, with the file's bytes as the key. A wrong proof
        counts as none.
      schema: { type: string }
      example: "1748769825:3f9a3c0e5b1d7a64c2e8f0b19d4a7c53e6b8210f9d3c5a7e1b4f6082d9c3e5a7"
    Name:
      name: name
      in: path
      required: true
      description: |
        The repository. Without `ns` and `OCI-Namespace`, the first of several components may be the registry, if it contains a dot or a
        colon or is `localhost`: `quay.io/org/app`. CRI-O and Podman send this to mirrors. They do not allow a colon there, so
        `registry.example_5000/app` means the registry `registry.example:5000`. If `ns` names another registry, the whole name is the
        repository. For Ollama, which allows no dot there, `hf--org/model` means `hf.co/org/model`.
      x-takes-slashes: true
      schema: { type: string }
      example: library/app
    Reference:
      name: reference
      in: path
      required: true
      description: A tag or a digest.
      schema: { type: string }
      examples:
        tag: { summary: a tag, value: v1 }
        digest:
          summary: a digest
          value: sha256:151d6fa038e2310ce61a8d19738061032ef8cb3951f05466a321c0c9fc077ceb
    Digest:
      name: digest
      in: path
      required: true
      description: "`sha256:` and 64 hexadecimal digits, or `sha512:` and 128."
      schema: { type: string }
      example: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
    Registry:
      name: ns
      in: query
      description: |
        The registry; containerd adds this parameter. If it is missing, the registry is taken from `OCI-Namespace`, then from the first
        component of the path, then from `--default-registry`. If these are missing too, it is `docker.io`, except for CRI-O, Podman, Buildah
        and skopeo: they get a 404, because they may use one mirror for any registry. For Ollama it is `registry.ollama.ai`.
      schema: { type: string }
      example: docker.io
    OciNamespace:
      name: OCI-Namespace
      in: header
      description: The registry, as a header that `hosts.toml` can set. `ns` takes precedence.
      schema: { type: string }
      example: docker.io
    Accept:
      name: Accept
      in: header
      description: Media types that the client accepts.
      schema: { type: string }
      example: application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json
    Range:
      name: Range
      in: header
      description: |
        Up to 1,024 byte ranges, which may be open-ended or suffixes (RFC 9110, section 14.2). For more ranges the response is 400, for
        overlapping ranges it is the whole content. The node ignores a header that is not a list of byte ranges.
      schema: { type: string }
      examples:
        one: { summary: the first five bytes, value: bytes=0-4 }
        open: { summary: from a byte to the end, value: bytes=5- }
        suffix: { summary: the last six bytes, value: bytes=-6 }
        several: { summary: two ranges, value: "bytes=0-4,11-15" }
    IfRange:
      name: If-Range
      in: header
      description: "An `ETag` or `Last-Modified`. If the content has changed since, the node ignores `Range` and sends it whole (RFC 9110, section 13.1.5)."
      schema: { type: string }
      example: '"sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90"'
    IfNoneMatch:
      name: If-None-Match
      in: header
      description: If one of these is the `ETag`, the response is 304 (RFC 9110, section 13.1.2).
      schema: { type: string }
      example: '"sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90"'
    IfMatch:
      name: If-Match
      in: header
      description: If none of these is the `ETag`, the response is 412 (RFC 9110, section 13.1.1).
      schema: { type: string }
      example: '"sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90"'
    IfModifiedSince:
      name: If-Modified-Since
      in: header
      description: If the content has not changed since, the response is 304. Ignored with `If-None-Match` (RFC 9110, section 13.1.3).
      schema: { type: string }
      example: Wed, 21 Oct 2015 07:28:00 GMT
    IfUnmodifiedSince:
      name: If-Unmodified-Since
      in: header
      description: If the content has changed since, the response is 412. Ignored with `If-Match` (RFC 9110, section 13.1.4).
      x-read-from-request: true
      schema: { type: string }
      example: Wed, 21 Oct 2015 07:28:00 GMT
    CacheControl:
      name: Cache-Control
      in: header
      description: |
        When a stale tag, which the registry has not just resolved, may be served.
        `max-stale=0` or `max-stale=1`: only for a kept image or with `--air-gapped`, because the client asks the registry next.
        `max-stale`: whenever the registry does not answer this node, because the client has failed too. Without either: only if the
        registry accepts no connection, does not respond, or answers 5xx.
      schema: { type: string }
      example: max-stale=0
    Authorization:
      name: Authorization
      in: header
      description: See the security scheme UpstreamCredential.
      schema: { type: string }
      example: Bearer eyJhbGciOi…
    CorrelationId:
      name: X-MS-Peerd-CorrelationId
      in: header
      description: Identifies this request in the logs of all nodes involved. The node generates one if it is missing.
      x-read-from-request: true
      schema: { type: string }
      example: 6f2bb1a4-6d5e-4f0a-9a53-8f1c1b0a2d11

  headers:
    Node:
      description: The name of the node that sent the response.
      schema: { type: string }
      example: node-a
    CorrelationId:
      description: Identifies the request in the logs.
      schema: { type: string }
      example: 6f2bb1a4-6d5e-4f0a-9a53-8f1c1b0a2d11
    ContentDigest:
      description: The digest of the whole content, also for ranges.
      schema: { type: string }
      example: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90
    DistributionApiVersion:
      description: Always `registry/2.0`.
      schema: { type: string, const: registry/2.0 }
      example: registry/2.0
    ContentLength:
      description: The length of this body in bytes; for `HEAD`, the size of the content. Missing if upstream does not report it.
      schema: { type: integer, minimum: 0 }
      example: 17
    AcceptRanges:
      description: Always `bytes`.
      schema: { type: string, const: bytes }
      example: bytes
    ContentRange:
      description: |
        The first and last byte of a single range, and the size of the whole content (RFC 9110, section 14.4). For 416, `*` and the size.
        Missing for `multipart/byteranges`, where each part has its own.
      schema: { type: string }
      example: bytes 0-4/17
    ETag:
      description: Identifies this version of the content; the digest, if it has one. Missing if upstream sends no validator.
      schema: { type: string }
      example: '"sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90"'
    HubETag:
      description: The hub's ETag of the file.
      schema: { type: string }
      example: '"53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db"'
    NextPage:
      description: The URL of the next page of a list, on this node.
      schema: { type: string }
      example: <http://127.0.0.1:5000/hf/api/models/org/name/tree/main?cursor=abc>; rel="next"
    RepoCommit:
      description: The commit that the file belongs to.
      schema: { type: string }
      example: 1110a243fdf4706b3f48f1d95db1a4f5529b4d41
    LinkedSize:
      description: The size of the whole file in bytes.
      schema: { type: integer, minimum: 0 }
      example: 90868376
    HubErrorCode:
      description: The hub's own code for the error.
      schema: { type: string }
      example: GatedRepo
    HubErrorMessage:
      description: The hub's own message.
      schema: { type: string }
      example: Access to model org/name is restricted.
    LastModified:
      description: When this version was created, according to upstream. Missing if upstream does not report it.
      schema: { type: string }
      example: Sun, 01 Jun 2025 08:00:00 GMT
    ContentEncoding:
      description: |
        The compression, if upstream stores the file compressed and sends it that way to every client. Ranges then refer to the compressed
        bytes.
      schema: { type: string }
      example: gzip
    CacheStatus:
      description: |
        The source of the first byte (RFC 9211). `peerd; hit` means this node's cache; otherwise `detail` is `peer`, `containerd` or
        `upstream`.
      schema: { type: string }
      examples:
        hit: { summary: this node's cache, value: peerd; hit }
        peer: { summary: another node, value: peerd; fwd=miss; detail=peer }
    OciNamespace:
      description: The registry of the image.
      schema: { type: string }
      example: docker.io
    RetryAfter:
      description: Seconds to wait before the next attempt.
      schema: { type: integer, minimum: 0 }
      example: 5
    Allow:
      description: The supported methods.
      schema: { type: string }
      example: GET, HEAD
    WwwAuthenticate:
      description: The challenge of upstream. For containerd on loopback, a `Bearer` challenge names `/v2/token` instead.
      schema: { type: string }
      example: Bearer realm="https://auth.docker.io/token",service="registry.docker.io"
    ContentSecurityPolicy:
      description: Forbids the browser to load anything from other servers.
      schema: { type: string }
      example: default-src 'self'

  responses:
    NotModified:
      description: The client's copy is up to date.
      headers:
        ETag: { $ref: "#/components/headers/ETag" }
        X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
        X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }

    OciBadRequest:
      description: The name, reference or digest is invalid, or there are more than 1,024 ranges.
      headers: &oci_error_headers
        Docker-Distribution-Api-Version: { $ref: "#/components/headers/DistributionApiVersion" }
        X-MS-Peerd-Node: { $ref: "#/components/headers/Node" }
        X-MS-Peerd-CorrelationId: { $ref: "#/components/headers/CorrelationId" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          examples:
            digest:
              summary: a malformed digest
              value:
                errors:
                  - code: DIGEST_INVALID
                    message: "a sha256 digest has 64 lower-case hexadecimal digits, not 'xyz'"
                    detail: null
            name:
              summary: a malformed repository name
              value:
                errors:
                  - code: NAME_INVALID
                    message: "'my app' is not a repository name; expected e.g. library/alpine"
                    detail: null
    OciManifestUnknown:
      description: Not available from any node, nor from the registry if this node may use it. The client falls back to the registry.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: MANIFEST_UNKNOWN
                message: "upstream answers 404 for docker.io/library/app:v9: not found"
                detail: { advice: containerd falls back to the registry }
    OciBlobUnknown:
      description: Not available from any node, nor from the registry if this node may use it. The client falls back to the registry.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: BLOB_UNKNOWN
                message: "upstream answers 404 for docker.io/library/app@sha256:c3229003…: not found"
                detail: { advice: containerd falls back to the registry }
    OciUnauthorized:
      description: The registry requires a credential. Only containerd gets this response.
      headers:
        <<: *oci_error_headers
        WWW-Authenticate: { $ref: "#/components/headers/WwwAuthenticate" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: UNAUTHORIZED
                message: "upstream answers 401 for https://ghcr.io/team/app: it requires another credential"
                detail: { advice: "send a credential that upstream accepts, or give the node a credential with --registry-auth, which lets every pod pull what it opens" }
    OciDenied:
      description: The registry responded 403, which only containerd gets to see. On `--hub-addr`, a host is not in `--pod-hosts`.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: DENIED
                message: "upstream answers 403 for https://ghcr.io/team/app: it requires another credential"
                detail: { advice: "send a credential that upstream accepts, or give the node a credential with --registry-auth, which lets every pod pull what it opens" }
    OciUnavailable:
      description: The registry failed, is too slow or cannot be reached. Only containerd gets this response.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: UNAVAILABLE
                message: https://ghcr.io:443 keeps answering 429
                detail: { advice: "try again; if the error persists, check that this node can reach upstream" }
    OciOverloaded:
      description: Nodes are too overloaded to begin the response within 20 s. Only containerd gets this response, and repeats its request.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: UNAVAILABLE
                message: this node or its peers are overloaded, and are still getting the blob
                detail: { advice: try again }
    OciListDenied:
      description: The registry refuses the list, or this node may not use the registry.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: DENIED
                message: "upstream answers 403 for https://ghcr.io/org/app: it requires another credential"
                detail: null
    OciListUnknown:
      description: The registry has no such list, or this node does not mirror the registry.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: UNSUPPORTED
                message: "upstream answers 404 for ghcr.io/org/app/tags/list: not found"
                detail: null
    OciListUnavailable:
      description: The list could not be read from the registry.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: UNAVAILABLE
                message: "upstream answers 503 for ghcr.io/org/app/tags/list"
                detail: null
    OciUnsupported:
      description: The mirror does not support this endpoint.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: UNSUPPORTED
                message: "/v2/_catalog is not mirrored; this node has only manifests, blobs, referrers and tags"
                detail: null
    OciMethodNotAllowed:
      description: The mirror is read-only.
      headers:
        <<: *oci_error_headers
        Allow: { $ref: "#/components/headers/Allow" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: UNSUPPORTED
                message: the mirror is read-only; push to the registry instead
                detail: null
    OciPreconditionFailed:
      description: "The current version does not match `If-Match`."
      headers:
        <<: *oci_error_headers
        ETag: { $ref: "#/components/headers/ETag" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: MANIFEST_INVALID
                message: "If-Match does not match sha256:c3229003…, the manifest's digest"
                detail: null
    OciRangeNotSatisfiable:
      description: The range is outside the blob.
      headers: &oci_unsatisfied_headers
        <<: *oci_error_headers
        Content-Range: &unsatisfied_range
          description: The size of the content (RFC 9110, section 15.5.17).
          schema: { type: string }
          example: bytes */17
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: SIZE_INVALID
                message: the requested range is outside the content, which has 17 bytes
                detail: { advice: request a range within the size in Content-Range }
    OciInternalError:
      description: An error in peerd. Search the node's log for the correlation ID.
      headers: *oci_error_headers
      content:
        application/json:
          schema: { $ref: "#/components/schemas/OciErrors" }
          example:
            errors:
              - code: UNKNOWN
                message: internal error in peerd; see the node's log
                detail: null

    Detour:
      description: |
        Only for overlaybd, which the node recognises by its `User-Agent`: the node may not or cannot fetch the file, so overlaybd
        must ask upstream itself.
      headers:
        <<: *common_headers
        Location:
          description: The URL after `/blobs/`.
          schema: { type: string }
          example: https://minio.corp.example/layers/hello.txt
    BadUrl:
      description: The part after `/blobs/` is not a valid URL, or there are more than 1,024 ranges.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Bad Request
            status: 400
            detail: the URL has no host
    BadReference:
      description: Not a content key, an image reference or a URL.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Bad Request
            status: 400
            detail: "'library/App' is not a repository name; expected lower case, e.g. library/alpine"
    UpstreamUnauthorized:
      description: Upstream responded 401.
      headers:
        <<: *common_headers
        WWW-Authenticate: { $ref: "#/components/headers/WwwAuthenticate" }
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Unauthorized
            status: 401
            detail: "upstream answers 401 for https://account.blob.core.windows.net/…3f9a1c2e: it requires another credential"
            advice: "send a credential that upstream accepts, or give the node a credential with --registry-auth, which lets every pod pull what it opens"
    HubUnauthorized:
      description: The hub responded 401.
      headers: &hub_error_headers
        <<: *common_headers
        X-Error-Code: { $ref: "#/components/headers/HubErrorCode" }
        X-Error-Message: { $ref: "#/components/headers/HubErrorMessage" }
      content: &hub_error
        application/json:
          schema: { $ref: "#/components/schemas/HubError" }
          example: { error: "Access to model org/name is restricted." }
    HubForbidden:
      description: The hub responded 403; or a problem document, if this node may not connect to the hub (`--upstream-allow`).
      headers: *hub_error_headers
      content: *hub_error
    HubNotFound:
      description: The hub responded 404.
      headers: *hub_error_headers
      content: *hub_error
    HubBusy:
      description: The hub keeps answering 429 or 503. `huggingface_hub` retries downloads after a 429, but not after a 503.
      headers:
        <<: *hub_error_headers
        Retry-After: { $ref: "#/components/headers/RetryAfter" }
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Too Many Requests
            status: 429
            detail: https://huggingface.co keeps answering 429
            advice: "try again; if the error persists, check that this node can reach upstream"
    HubReadOnly:
      description: The hub endpoint is read-only.
      headers:
        <<: *hub_error_headers
        Allow: { $ref: "#/components/headers/Allow" }
      content: *hub_error
    Forbidden:
      description: Upstream responded 403, or this node may not connect to that host (`--upstream-allow`, `--pod-hosts`).
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          examples:
            upstream:
              summary: refused by upstream
              value:
                type: about:blank
                title: Forbidden
                status: 403
                detail: "upstream answers 403 for https://account.blob.core.windows.net/…3f9a1c2e: it requires another credential"
                advice: "send a credential that upstream accepts, or give the node a credential with --registry-auth, which lets every pod pull what it opens"
            policy:
              summary: forbidden by this node's policy
              value:
                type: about:blank
                title: Forbidden
                status: 403
                detail: "10.0.0.7 is not a public address; to let all clients reach it, add --upstream-allow 10.0.0.7:443"
    UpstreamNotFound:
      description: Upstream responded 404.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Not Found
            status: 404
            detail: "upstream answers 404 for https://account.blob.core.windows.net/…3f9a1c2e: not found"
    ContentNotFound:
      description: The content is not cached on this node, or with `all_nodes` on any node.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Not Found
            status: 404
            detail: sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90 is not cached on this node
            advice: to remove it from all nodes, use all_nodes=true
    ContentKept:
      description: Nothing was removed, because the content is kept.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Conflict
            status: 409
            detail: docker.io/library/app:v1 is kept on node-a
            advice: remove it from the keep list first
    KeyProofRequired:
      description: The request affects other nodes or reveals private content, and has no valid `X-Peerd-Key-Proof`.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Forbidden
            status: 403
            detail: a purge on all nodes needs proof of this node's key
            advice: run `peerd purge` in the peerd pod, or set PEERD_TLS_KEY to the node's --tls-key
    PreheatNotFound:
      description: The preheat does not exist, or ended long ago.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Not Found
            status: 404
            detail: no preheat 01JWN5V3Q7 on this node
            advice: ask the node that started it, at most an hour after its end
    AssetNotFound:
      description: The file does not exist.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Not Found
            status: 404
            detail: "unknown endpoint: GET /docs/assets/swagger.js"
            advice: GET /docs lists all endpoints
    PreconditionFailed:
      description: "The current version does not match `If-Match` or `If-Unmodified-Since`."
      headers:
        <<: *common_headers
        ETag: { $ref: "#/components/headers/ETag" }
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Precondition Failed
            status: 412
            detail: If-Match does not match the file's current version
    RangeNotSatisfiable:
      description: The range is outside the file.
      headers:
        <<: *common_headers
        Content-Range: *unsatisfied_range
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Requested Range Not Satisfiable
            status: 416
            detail: the requested range is outside the content, which has 17 bytes
            advice: request a range within the size in Content-Range
    Unprocessable:
      description: A parameter or the body is invalid.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Unprocessable Entity
            status: 422
            detail: "query.limit: Input should be greater than or equal to 1"
            advice: GET /docs describes the valid parameters
    InternalError:
      description: An error in peerd. Search the node's log for the correlation ID.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Internal Server Error
            status: 500
            detail: internal error in peerd; see the node's log
            advice: please report this error with the log
    BadGateway:
      description: Upstream is unreachable, or its response is unusable.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Bad Gateway
            status: 502
            detail: account.blob.core.windows.net cannot be reached
    UpstreamBusy:
      description: Upstream keeps answering 429 or 503, or the content has just changed.
      headers:
        <<: *common_headers
        Retry-After: { $ref: "#/components/headers/RetryAfter" }
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Service Unavailable
            status: 503
            detail: account.blob.core.windows.net keeps answering 503
            advice: "try again; if the error persists, check that this node can reach upstream"
    Busy:
      description: Too many preheats are running, or the node is draining.
      headers:
        <<: *common_headers
        Retry-After: { $ref: "#/components/headers/RetryAfter" }
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Service Unavailable
            status: 503
            detail: 8 preheats are already running
            advice: wait until one of them has ended
    NotReady:
      description: The node is starting or draining.
      headers: *common_headers
      content:
        application/problem+json:
          schema: { $ref: "#/components/schemas/Problem" }
          example:
            type: about:blank
            title: Service Unavailable
            status: 503
            detail: the node is draining

  schemas:
    Bytestream:
      type: string
      format: binary
      description: Binary data.

    Manifest:
      type: object
      description: An image manifest or index, unchanged. Only `schemaVersion` is always present.
      required: [schemaVersion]
      properties:
        schemaVersion: { type: integer, const: 2 }
        mediaType: { type: string, description: Its media type. }
      additionalProperties: true

    TagList:
      type: object
      description: A page of a repository's tags, unchanged.
      required: [name, tags]
      properties:
        name: { type: string, description: The repository as the registry names it. }
        tags: { type: array, items: { type: string }, description: The tags on this page. }

    Token:
      description: A token for `/v2`, under the names of both protocols.
      type: object
      required: [token, access_token]
      properties:
        token: { type: string, description: For Docker's token authentication. }
        access_token: { type: string, description: For OAuth 2. }
    OciErrors:
      type: object
      description: An error under `/v2` (OCI distribution-spec, "Error Codes").
      required: [errors]
      properties:
        errors:
          type: array
          description: A list with one error.
          minItems: 1
          items: { $ref: "#/components/schemas/OciError" }
    OciError:
      type: object
      description: One error.
      required: [code, message, detail]
      properties:
        code:
          type: string
          pattern: ^[A-Z_]+$
          description: >-
            A code of the specification (BLOB_UNKNOWN, MANIFEST_UNKNOWN, NAME_INVALID, DIGEST_INVALID, SIZE_INVALID, UNAUTHORIZED, DENIED,
            UNSUPPORTED), or another one that registries use (TAG_INVALID, UNAVAILABLE, UNKNOWN).
        message: { type: string, description: The error message. }
        detail:
          description: How to fix the error, if known.
          oneOf:
            - { $ref: "#/components/schemas/OciErrorDetail" }
            - { type: "null" }
    OciErrorDetail:
      type: object
      description: Details of an error.
      required: [advice]
      properties:
        advice: { type: string, description: How to fix the error. }
      additionalProperties: true

    Problem:
      type: object
      description: An error outside `/v2` (RFC 9457).
      required: [title, status, detail]
      properties:
        type: { type: string, format: uri-reference, default: "about:blank", description: Identifies the type of problem. }
        title: { type: string, description: The type of problem as text; with `about:blank` the name of the status. }
        status: { type: integer, minimum: 400, maximum: 599, description: The HTTP status. }
        detail: { type: string, description: The error message. }
        instance: { type: string, format: uri-reference, description: Identifies this occurrence of the problem. }
        advice: { type: string, description: "How to fix the error, if known." }
      additionalProperties: true

    HubError:
      type: object
      description: An error in the format of hubs.
      required: [error]
      properties:
        error: { type: string, description: The error message. }
    Status:
      type: object
      description: The status of one node. Byte counts start at 0 when the node starts.
      required: [node, cache, containerd, bytes, members, transfers, saved_upstream_bytes, balance, report, recent_errors]
      properties:
        node: { $ref: "#/components/schemas/Node" }
        cache: { $ref: "#/components/schemas/Cache" }
        containerd: { $ref: "#/components/schemas/ContainerdContent" }
        bytes: { $ref: "#/components/schemas/Bytes" }
        members: { $ref: "#/components/schemas/MemberCounts" }
        transfers: { type: integer, minimum: 0, description: Number of running transfers to clients. }
        saved_upstream_bytes:
          type: integer
          description: >-
            `delivered` minus `upstream` of `balance`. Negative on a node that downloaded more for other nodes
            than for its own clients. The sum over all nodes is what the cluster saved.
        balance: { $ref: "#/components/schemas/Balance" }
        report: { $ref: "#/components/schemas/Report" }
        recent_errors:
          type: array
          description: The latest warnings and errors in the node's log, newest first. `--log-level` applies.
          maxItems: 20
          items: { $ref: "#/components/schemas/LoggedError" }
    ContainerdContent:
      type: object
      description: What the node shares from containerd's content store. The cache drops its own copies of these blobs, unless containerd discards layers.
      required: [blobs, size_bytes]
      properties:
        blobs: { type: integer, minimum: 0, description: "Number of layers, configurations and manifests." }
        size_bytes: { type: integer, minimum: 0, description: Their size. }
    Balance:
      type: object
      description: What a node has saved and missed since its start, in bytes. `peerd selftest` does not count.
      required: [delivered, repeated, prepared, unused_prepared, upstream, bypassed]
      properties:
        delivered: { type: integer, minimum: 0, description: "What clients got: the bytes sent to them, without `repeated`, and with `prepared`." }
        repeated: { type: integer, minimum: 0, description: Sent to containerd more than once for one pull. }
        prepared: { type: integer, minimum: 0, description: "Layers that were unpacked before a pull, and that a pull has then used." }
        unused_prepared: { type: integer, minimum: 0, description: "Layers that were unpacked before a pull, and that no pull has used so far." }
        upstream: { type: integer, minimum: 0, description: "Received from upstream, also in advance." }
        bypassed: { type: integer, minimum: 0, description: Layers that containerd has pulled without the node. }
    Report:
      type: object
      description: What keeps one node, or the nodes of the cluster, from sharing.
      required: [nodes, findings, unknown, remedy]
      properties:
        nodes: { type: integer, minimum: 0, description: How many nodes have reported. }
        findings:
          type: array
          description: Failures first. Equal findings of several nodes are listed once.
          items: { $ref: "#/components/schemas/Finding" }
        unknown:
          type: array
          description: The nodes that have not reported. They may or may not work.
          items: { $ref: "#/components/schemas/UnknownNodes" }
        remedy:
          type: [string, "null"]
          description: >-
            The Helm values as YAML, or without the chart the options, with the additions of all findings; null if there are none.
            Each list is complete.
    Finding:
      type: object
      description: A problem, and what to do about it.
      required: [verdict, subject, seen, advice, lines, size_bytes, nodes]
      properties:
        verdict: { type: string, enum: [warning, failed], description: "`failed` if it needs a repair; a warning may be transient or intended." }
        subject: { type: string, description: "A registry, a node or a setting." }
        seen: { type: string, description: What the nodes have observed. }
        advice: { type: [string, "null"], description: "What to do. Under the chart, it names Helm values instead of options." }
        lines:
          type: array
          description: The text to write where `advice` says.
          items: { type: string }
        size_bytes: { type: integer, minimum: 0, description: How much content it is about on all these nodes; 0 if that does not apply. }
        addition:
          description: Its part of the report's remedy.
          default: null
          oneOf:
            - { $ref: "#/components/schemas/Addition" }
            - { type: "null" }
        nodes:
          type: array
          description: The nodes that report it.
          items: { type: string }
    Addition:
      type: object
      description: An item that the list of an option lacks.
      required: [option, value]
      properties:
        option: { type: string, description: "The option, e.g. `hosts` or `upstream_allow`." }
        value: { type: string, pattern: "^[!-~]+$", description: The item. }
    UnknownNodes:
      type: object
      description: Nodes whose findings are missing for the same reason.
      required: [why, nodes]
      properties:
        why: { type: string, description: "The reason, for people." }
        nodes:
          type: array
          description: Their names.
          items: { type: string }
    LoggedError:
      type: object
      description: A log message. Repeated messages are combined.
      required: [at, message, count]
      properties:
        at: { type: string, format: date-time, description: "Time of the last occurrence, in UTC." }
        message: { type: string, description: "The message, without credentials and signatures." }
        count: { type: integer, minimum: 1, description: Number of occurrences. }
    Node:
      type: object
      description: Identity and configuration of a node.
      required: [name, zone, version, state, membership, doors, started_at, uptime_seconds, containerd_asked_at, containerd_fault, unmirrored]
      properties:
        name: { type: string, description: Its name in the cluster (`--node-name`). }
        zone: { type: [string, "null"], description: Its zone (`--zone`). }
        version: { type: string, description: The version of peerd. }
        state: { type: string, enum: [starting, ready, draining], description: Only ready nodes serve requests. }
        membership:
          type: string
          enum: [serf, static, dns, alone]
          description: How it discovers other nodes. With `alone` it has no peers and no peer listener.
        doors: { $ref: "#/components/schemas/Doors" }
        started_at: { type: string, format: date-time, description: "Start time, in UTC." }
        uptime_seconds: { type: number, minimum: 0, description: Time since the start. }
        containerd_asked_at:
          type: [string, "null"]
          format: date-time
          description: "Time of the last request from containerd, in UTC; null if there was none since the start."
        containerd_fault:
          type: [string, "null"]
          description: Why containerd does not use this node as a mirror, and how to fix it; null if it is configured to.
        unmirrored:
          type: [string, "null"]
          description: Which registries outside `--hosts` containerd has pulled images from, and how to mirror them; null if none.
    Doors:
      type: object
      description: Listen addresses as host and port; null if a listener is disabled.
      required: [http, metrics, hub, peer, gossip]
      properties:
        http: { type: string, description: For clients on this node (`--http-addr`). }
        metrics: { type: [string, "null"], description: For metrics and probes (`--metrics-addr`). }
        hub: { type: [string, "null"], description: "For pods: model hubs, and the hosts of `--pod-hosts` (`--hub-addr`)." }
        peer: { type: [string, "null"], description: For other nodes (`--peer-addr`). }
        gossip: { type: [string, "null"], description: For replicating filters (`--gossip-addr`). }
    Cache:
      type: object
      description: The chunk cache on disk.
      required: [used_bytes, quota_bytes, limit_bytes, min_free_bytes, dir, free_bytes, contents, chunks]
      properties:
        used_bytes: { type: integer, minimum: 0, description: Used disk space. }
        quota_bytes: { type: integer, minimum: 0, description: Maximum disk space (`--cache-size`). }
        limit_bytes: { type: integer, minimum: 0, description: "Disk space that the cache may use now: `quota_bytes`, or less if its disk has less room." }
        min_free_bytes: { type: integer, minimum: 0, description: Disk space that the cache leaves free (`--cache-min-free`). }
        dir: { type: string, description: "The cache's directory, as the node sees it (`--cache-dir`)." }
        free_bytes: { type: integer, minimum: 0, description: Free space on the disk of that directory. }
        contents: { type: integer, minimum: 0, description: "Number of cached blobs, manifests and files, including incomplete ones." }
        chunks: { type: integer, minimum: 0, description: Number of cached chunks. }
    Bytes:
      type: object
      description: Bytes transferred since the start.
      required: [served, received, uploaded]
      properties:
        served: { $ref: "#/components/schemas/BytesBySource" }
        received: { $ref: "#/components/schemas/ReceivedBytes" }
        uploaded: { type: integer, minimum: 0, description: Sent to other nodes. }
    BytesBySource:
      type: object
      description: Bytes sent to this node's clients, by source.
      required: [cache, containerd, peer, upstream]
      properties:
        cache: { type: integer, minimum: 0, description: From this node's cache. }
        containerd: { type: integer, minimum: 0, description: From this node's containerd. }
        peer: { type: integer, minimum: 0, description: From other nodes. }
        upstream: { type: integer, minimum: 0, description: From registries and blob stores. }
    ReceivedBytes:
      type: object
      description: Bytes that this node downloaded for its clients, for other nodes and for prefetching.
      required: [peer, upstream]
      properties:
        peer: { type: integer, minimum: 0, description: From other nodes. }
        upstream: { type: integer, minimum: 0, description: From registries and blob stores. }
    MemberCounts:
      type: object
      description: Number of members by state, including this node.
      required: [alive, failed, left, absent]
      properties:
        alive: { type: integer, minimum: 0, description: Reachable. }
        failed: { type: integer, minimum: 0, description: Unreachable. }
        left: { type: integer, minimum: 0, description: "Shut down properly, or ended with a node that `--join` no longer lists." }
        absent: { type: integer, minimum: 0, description: "Nodes in `--join` on which peerd has been missing for at least 45 seconds." }

    MemberList:
      type: object
      description: The members of the cluster.
      required: [members, not_joined]
      properties:
        members:
          type: array
          description: "Sorted by name, including this node."
          items: { $ref: "#/components/schemas/Member" }
        not_joined:
          type: array
          description: Addresses that `--join` has listed for 45 seconds, and that belong to none of the members.
          items: { type: string }
    Member:
      type: object
      description: What this node knows about a member.
      required: [name, zone, state, me, peer_address, gossip_address, version, keys, round_trip_seconds]
      properties:
        name: { type: string, description: Its name in the cluster. }
        zone: { type: [string, "null"], description: Its zone. }
        state: { type: string, enum: [alive, failed, left], description: Its state. }
        me: { type: boolean, description: Whether this is the node itself. }
        peer_address: { type: [string, "null"], description: "Host and port for peers, if known." }
        gossip_address: { type: [string, "null"], description: "Host and port for gossip, if known." }
        version: { type: [string, "null"], description: "Its version of peerd, if known." }
        keys: { type: integer, minimum: 0, description: Number of keys in its filter. }
        filter_version:
          type: [string, "null"]
          default: null
          description: >-
            The version of its filter that this node has. If the member itself reports the same text, this node knows all that it holds.
            Null until the filter arrives, and for this node while it has changes to announce.
        round_trip_seconds:
          type: [number, "null"]
          minimum: 0
          description: The latest round-trip time; null for this node and before the first measurement.
        load:
          description: >-
            Its latest cache size and byte counts. This node asks other members only while a client reads `/api/v1/events`; null for a
            member that was not asked or did not answer.
          default: null
          oneOf:
            - { $ref: "#/components/schemas/MemberLoad" }
            - { type: "null" }
    MemberLoad:
      type: object
      description: A member's cache size, and its byte counts since its start.
      required: [cache_used_bytes, cache_quota_bytes, cache_limit_bytes, served, received, uploaded, balance]
      properties:
        cache_used_bytes: { type: integer, minimum: 0, description: Used disk space. }
        cache_quota_bytes: { type: integer, minimum: 0, description: Maximum disk space. }
        cache_limit_bytes: { type: integer, minimum: 0, description: "The quota, or less if the member reports that its disk has less room." }
        served: { $ref: "#/components/schemas/BytesBySource" }
        received: { $ref: "#/components/schemas/ReceivedBytes" }
        uploaded: { type: integer, minimum: 0, description: Sent to other nodes. }
        balance: { $ref: "#/components/schemas/Balance" }
        totals:
          description: Its sums over all its restarts; null if it has sent none.
          default: null
          oneOf: [{ $ref: "#/components/schemas/NodeTotals" }, { type: "null" }]

    Savings:
      type: object
      description: What the clients of all nodes got, and what upstream sent for it.
      required: [nodes, unanswered, served_bytes, delivered_bytes, unused_prepared_bytes, upstream_bytes, bypassed_bytes, saved_share, totals]
      properties:
        nodes: { type: integer, minimum: 1, description: How many nodes are counted. }
        unanswered:
          type: array
          description: Live nodes that did not answer. They are not counted.
          items: { type: string }
        served_bytes: { type: integer, minimum: 0, description: Sent to clients. }
        delivered_bytes: { type: integer, minimum: 0, description: "The sum of `delivered` in each node's `Balance`." }
        unused_prepared_bytes: { type: integer, minimum: 0, description: Layers that were unpacked for a pull that has not come. They save nothing. }
        upstream_bytes: { type: integer, minimum: 0, description: "Received from upstream, also in advance, but not from `peerd selftest`." }
        bypassed_bytes: { type: integer, minimum: 0, description: Layers that containerd has pulled without peerd. They are in no other sum. }
        saved_share:
          type: [number, "null"]
          description: 1 minus `upstream_bytes` divided by `delivered_bytes`, which may be negative; null until a client has read something.
        totals: { $ref: "#/components/schemas/ClusterTotals" }

    ClusterTotals:
      type: object
      description: The sums of the totals that nodes keep with their caches. A restart does not reset them.
      required: [nodes, not_counted, delivered_bytes, upstream_bytes, bypassed_bytes, unused_prepared_bytes, saved_share]
      properties:
        nodes: { type: array, description: The nodes that are counted., items: { $ref: "#/components/schemas/NodeTotals" } }
        not_counted: { type: array, description: "Members that have stopped or failed, or have sent no totals.", items: { type: string } }
        delivered_bytes: { type: integer, minimum: 0, description: What clients got. }
        upstream_bytes: { type: integer, minimum: 0, description: What upstream sent. }
        bypassed_bytes: { type: integer, minimum: 0, description: Layers that containerd has pulled without peerd. }
        unused_prepared_bytes: { type: integer, minimum: 0, description: Layers that were unpacked for a pull that has not come. }
        saved_share: { type: [number, "null"], description: "As in `Savings`, but of these sums." }

    NodeTotals:
      type: object
      description: The figures of a node's `Balance`, summed over its restarts.
      required: [node, since, delivered_bytes, upstream_bytes, bypassed_bytes, unused_prepared_bytes]
      properties:
        node: { type: string, description: The node's name. }
        since: { type: string, format: date-time, description: "When the node began to count, in UTC." }
        delivered_bytes: { type: integer, minimum: 0, description: What clients got. }
        upstream_bytes: { type: integer, minimum: 0, description: What upstream sent. }
        bypassed_bytes: { type: integer, minimum: 0, description: Layers that containerd has pulled without peerd. }
        unused_prepared_bytes: { type: integer, minimum: 0, description: Layers that were unpacked for a pull that has not come. }

    GoalList:
      type: object
      description: What the cluster keeps or prepares.
      required: [goals, unanswered, faults]
      properties:
        goals:
          type: array
          description: One for each image, file or model.
          items: { $ref: "#/components/schemas/GoalStatus" }
        unanswered:
          type: array
          description: Nodes that have goals but did not answer. They are not counted.
          items: { type: string }
        faults:
          type: array
          description: Why nodes cannot read their list or their labels, each with the name of one such node.
          items: { type: string }
    GoalStatus:
      type: object
      description: An image, file or model that nodes should have.
      required: [id, name, reason, version, size_bytes, wanted_nodes, ready_nodes, ready_for, done_bytes, only_in_cluster, remarks]
      properties:
        id: { type: string, description: The same on all nodes. }
        name: { type: [string, "null"], description: "The reference. If clients may not see it: its position in this node's list, or null." }
        reason: { type: string, enum: [kept, prepared], description: "Whether it is in the list, or the next version of an image." }
        version: { type: [string, "null"], description: The newest digest or commit that a node has. }
        size_bytes: { type: [integer, "null"], minimum: 0, description: Of one copy; null if it is not known. }
        wanted_nodes: { type: integer, minimum: 0, description: How many nodes should have it. }
        ready_nodes: { type: integer, minimum: 0, description: "How many of them have this version, unpacked if that is wanted." }
        ready_for:
          type: [string, "null"]
          enum: [everybody, nodes, accepted, null]
          description: >-
            The clients that can get a kept entry while upstream does not answer: `everybody`; the clients of `nodes` that have a credential for it; or only
            clients with a credential that upstream has `accepted` before. Each includes the next. If keepers differ, it is the narrowest. It is
            null if no node is ready, and for a prepared image.
        done_bytes: { type: integer, minimum: 0, description: Progress towards `size_bytes` times `wanted_nodes`. }
        only_in_cluster: { type: boolean, description: Whether upstream has deleted it. }
        remarks:
          type: array
          description: Why nodes are not ready, or what they have to report although they are. The ten most frequent.
          items: { $ref: "#/components/schemas/GoalRemark" }
    GoalRemark:
      type: object
      description: Nodes in the same state for the same reason.
      required: [state, why, count, names]
      properties:
        state:
          type: string
          enum: [waiting, fetching, unpacking, ready, failed, skipped]
          description: A node that has `failed` tries again; one that has `skipped` the goal does not.
        why: { type: [string, "null"], description: "The reason, for people." }
        count: { type: integer, minimum: 0, description: Number of these nodes; 0 if the remark is that nodes are lacking. }
        names:
          type: array
          description: The first ten of them.
          items: { type: string }
    ItemList:
      type: object
      description: The images, files and models of a node or of the cluster.
      required: [items, total, nodes, missing]
      properties:
        items:
          type: array
          description: Most recently read first.
          items: { $ref: "#/components/schemas/Item" }
        total: { type: integer, minimum: 0, description: Number of items before `limit` was applied. }
        nodes: { type: integer, minimum: 1, description: "Number of nodes that answered, including this one." }
        missing:
          type: array
          description: Members whose content is not in the list, or only in part.
          items: { $ref: "#/components/schemas/MissingNodes" }
        holders:
          type: [array, "null"]
          description: With `image` or `search`, the nodes that have each of the items; otherwise null.
          items: { $ref: "#/components/schemas/Holders" }
    NodesByState:
      type: object
      description: The names of the nodes that have an image. Each is in the first state that applies.
      required: [containerd, prepared, cached, partly_cached, manifest_only, unknown]
      properties:
        containerd: { type: array, items: { type: string }, description: "containerd has the image." }
        prepared: { type: array, items: { type: string }, description: "peerd has unpacked it for a pull that has not come." }
        cached: { type: array, items: { type: string }, description: "peerd can serve all of it, but containerd does not have the image." }
        partly_cached: { type: array, items: { type: string }, description: "peerd can serve some of its blobs." }
        manifest_only: { type: array, items: { type: string }, description: "peerd has only its index or manifests." }
        unknown: { type: array, items: { type: string }, description: "The node has some of it, and has not said in which state." }

    StateCounts:
      type: object
      description: The numbers of nodes that have an image. Each is in the first state that applies.
      required: [containerd, prepared, cached, partly_cached, manifest_only, unknown]
      properties:
        containerd: { type: integer, minimum: 0, description: "containerd has the image." }
        prepared: { type: integer, minimum: 0, description: "peerd has unpacked it for a pull that has not come." }
        cached: { type: integer, minimum: 0, description: "peerd can serve all of it, but containerd does not have the image." }
        partly_cached: { type: integer, minimum: 0, description: "peerd can serve some of its blobs." }
        manifest_only: { type: integer, minimum: 0, description: "peerd has only its index or manifests." }
        unknown: { type: integer, minimum: 0, description: "The node has some of it, and has not said in which state." }

    Holders:
      type: object
      description: >-
        The nodes that have an item. `complete` and `partial` say how much of it they can serve to peers. A file, model or blob is only ever `cached`
        or `partly_cached`.
      required: [id, complete, partial, states]
      properties:
        id: { type: string, description: The item's `id`. }
        complete: { type: array, items: { type: string }, description: The names of the nodes that have all of it. }
        partial: { type: array, items: { type: string }, description: The names of the nodes that have a part of it. }
        states: { $ref: "#/components/schemas/NodesByState" }
    Item:
      type: object
      description: An image with its layers, a file, a model with its files, or a blob of no known image.
      required: [kind, name, id, source, size_bytes, held_bytes, nodes, complete_nodes, last_read_at]
      properties:
        kind: { type: string, enum: [image, file, model, blob], description: What it is. }
        name:
          type: [string, "null"]
          description: >-
            `registry/repository:tag`, `registry/repository@digest`, a URL without its query, or `hub://repository@commit`; null if the name
            is unknown or private. Without `X-Peerd-Key-Proof`, `…` replaces the folders of a URL.
        id: { type: string, description: "The digest of an image's manifest or of a blob, a file's key, or a model's commit." }
        source: { type: string, description: "The registry or host it comes from, or `containerd`." }
        size_bytes:
          type: [integer, "null"]
          minimum: 0
          description: >-
            Total size. It counts those platforms of an image, and those files of a model, that clients have requested; null for an image of
            which the node has only the index.
        held_bytes: { type: integer, minimum: 0, description: "How much of it is there; in a cluster, on the node that has the most." }
        nodes: { type: integer, minimum: 1, description: Number of nodes that have any of it. }
        complete_nodes: { type: integer, minimum: 0, description: Number of nodes that have all of it. }
        last_read_at: { type: [string, "null"], format: date-time, description: "Last read of any part from the cache since the start, or last pull by containerd, in UTC; otherwise null." }
        states:
          description: For an image, how many nodes have it in each state; otherwise null.
          default: null
          oneOf: [{ $ref: "#/components/schemas/StateCounts" }, { type: "null" }]
    MissingNodes:
      type: object
      description: Members whose content is missing from a list for the same reason.
      required: [reason, count, names]
      properties:
        reason:
          type: string
          enum: [no_answer, truncated]
          description: They have failed or did not answer in time, or they sent only their most recently read ones.
        count: { type: integer, minimum: 1, description: Number of these members. }
        names: { type: array, items: { type: string }, description: The names of the first ten. }

    PullList:
      type: object
      description: The pulls of a node or of the cluster.
      required: [pulls, nodes, missing, private_names, now]
      properties:
        pulls:
          type: array
          description: Newest first.
          items: { $ref: "#/components/schemas/Pull" }
        nodes: { type: integer, minimum: 1, description: "Number of nodes that answered, including this one." }
        missing:
          type: array
          description: Members whose pulls are unknown.
          items: { $ref: "#/components/schemas/MissingNodes" }
        private_names: { type: boolean, description: Whether the request has proved that it may see the names of private images. }
        now: { type: string, format: date-time, description: "The time of the node that answers, in UTC." }
        rollout:
          description: With `image`, the summary of the version that was rolled out last, whatever the `limit`; null without `image`, or without pulls.
          oneOf: [{ $ref: "#/components/schemas/Rollout" }, { type: "null" }]

    Rollout:
      type: object
      description: The summary of the pulls of one version of an image.
      required: [image, digest, started_at, nodes, complete_nodes, running_nodes, median_seconds, slowest, failed_pulls, failures, copies]
      properties:
        image: { type: [string, "null"], description: The name that was pulled first; null if the name is private. }
        digest: { type: [string, "null"], description: Of its index or manifest; null if no node has resolved the name. }
        started_at: { type: string, format: date-time, description: "When the first pull began, in UTC." }
        nodes: { type: integer, minimum: 1, description: Number of nodes that have tried to pull it. }
        complete_nodes: { type: integer, minimum: 0, description: Number of nodes whose last pull is complete. }
        running_nodes: { type: integer, minimum: 0, description: Number of nodes whose last pull is running. }
        median_seconds: { type: [number, "null"], minimum: 0, description: The median of each node's slowest complete pull; null if none is complete. }
        slowest:
          description: The slowest complete pull; null if none is complete.
          oneOf: [{ $ref: "#/components/schemas/Pull" }, { type: "null" }]
        failed_pulls: { type: integer, minimum: 0, description: "Number of failed or abandoned pulls, also if a retry has succeeded." }
        failures:
          type: array
          description: The nodes whose last pull has failed or was abandoned, by error.
          items: { $ref: "#/components/schemas/RolloutFailure" }
        copies:
          description: What the registry has sent; null if no node has the image's manifest.
          oneOf: [{ $ref: "#/components/schemas/RolloutCopies" }, { type: "null" }]

    RolloutFailure:
      type: object
      description: Nodes whose last pull has ended with the same error.
      required: [error, nodes]
      properties:
        error: { type: [string, "null"], description: The `error` of these pulls. }
        nodes: { type: array, items: { type: string }, description: The names of the nodes. }

    RolloutCopies:
      type: object
      description: What the registry has sent of an image's blobs to all nodes, since the first pull began.
      required: [count, registry_bytes, bypassed_bytes, complete]
      properties:
        count: { type: number, minimum: 0, description: How often it has sent the same bytes; 0 if it has sent nothing. }
        registry_bytes: { type: integer, minimum: 0, description: The bytes that it has sent. }
        bypassed_bytes: { type: integer, minimum: 0, description: The part of `registry_bytes` that containerd has pulled without peerd. }
        complete: { type: boolean, description: "Whether all nodes are counted. If not, the registry may have sent more." }

    Pull:
      type: object
      description: One pull of an image by one node's containerd.
      required: [node, image, registry, digest, state, error, before_peerd, started_at, seconds, last_byte_seconds, bytes, waited_for]
      properties:
        node: { type: string, description: The node's name. }
        image: { type: [string, "null"], description: "`registry/repository`, with the tag or digest that was pulled; null if the name is private." }
        registry: { type: string, description: The image's registry. }
        digest: { type: [string, "null"], description: "Of its index or manifest; null if the name was not resolved." }
        state:
          type: string
          enum: [running, complete, failed, abandoned, unknown]
          description: >-
            `abandoned`: containerd stopped in the middle of a layer, without an error of the node. `unknown`: the node cannot see what containerd
            did afterwards, because it has no connection to it, or the pull was for another of its namespaces.
        error: { type: [string, "null"], description: "The last error that the node gave containerd, unless the pull completed; it names no image." }
        stale_tag: { type: boolean, default: false, description: Whether the node resolved its tag without the registry. }
        before_peerd: { type: boolean, description: Whether it began before peerd ran on this node. }
        started_at: { type: string, format: date-time, description: "By its node's clock, in UTC." }
        seconds: { type: number, minimum: 0, description: "Until containerd had the image; otherwise until now, or until its last request ended." }
        last_byte_seconds:
          type: [number, "null"]
          minimum: 0
          description: Until the last byte of its layers; null while it runs, if it downloaded none, or if the node could not see that.
        bytes: { $ref: "#/components/schemas/PullBytes" }
        waited_for:
          description: What took most of its time; null if the node could not see that.
          oneOf: [{ $ref: "#/components/schemas/PullWait" }, { type: "null" }]
    PullBytes:
      type: object
      description: >-
        The compressed layers of a pull, each byte once. For a complete pull, their sum is the size of the image's layers. For any other, it is
        what the node has sent, including the image's configuration.
      required: [present, prepared, cache, peer, upstream, bypassed, lazy]
      properties:
        present: { type: integer, minimum: 0, description: containerd had them already. }
        prepared: { type: integer, minimum: 0, description: The node had unpacked them for this pull. }
        cache: { type: integer, minimum: 0, description: The node had them already. }
        peer: { type: integer, minimum: 0, description: The node got them from other nodes. }
        upstream: { type: integer, minimum: 0, description: The node got them from the registry. }
        bypassed: { type: integer, minimum: 0, description: containerd or its snapshotter got them without the node. }
        lazy: { type: integer, minimum: 0, description: "The pull did not download them, and they are read when they are needed." }
    PullWait:
      type: object
      description: Something that a pull has waited for.
      required: [kind, name, seconds]
      properties:
        kind:
          type: string
          enum: [upstream, peer, limit, disk, containerd]
          description: "`limit` is a bandwidth limit, or the CPU time that peerd gets. `disk` is that of the node's cache. `containerd` stores and unpacks layers, which mostly depends on its disk."
        name: { type: [string, "null"], description: "The peer's name, the option of a bandwidth limit, or `CPU time`; otherwise null." }
        seconds: { type: number, minimum: 0, description: How long. }

    ContentList:
      type: object
      description: One page of a node's cached content, sorted by key.
      required: [contents, total, next]
      properties:
        contents:
          type: array
          description: The entries of this page.
          items: { $ref: "#/components/schemas/Content" }
        total: { type: integer, minimum: 0, description: Number of entries on all pages. }
        next: { type: [string, "null"], description: "The value of `after` for the next page; null on the last page." }
    Content:
      type: object
      description: A blob, manifest or file that the node has cached, at least in part.
      required: [key, kind, digest, size_bytes, held_bytes, whole, verified, media_type, source, last_read_at]
      properties:
        key:
          type: string
          description: >-
            Its key in the cache: the digest; the digest, `@` and the host while the digest is not verified; or `url:` and a hash of URL
            and validator.
        kind: &content_kind
          type: string
          enum: [blob, manifest, file]
          description: A blob or manifest of an image, or a file from a URL.
        digest: { type: [string, "null"], description: "Its digest, if it has one." }
        size_bytes: { type: integer, minimum: 0, description: Total size. }
        held_bytes: { type: integer, minimum: 0, description: Cached on this node. }
        whole: { type: boolean, description: Whether it is complete. }
        verified: { type: boolean, description: Whether the digest of the complete content was verified. }
        media_type: { type: [string, "null"], description: "Its media type, if known." }
        source: { type: string, description: The registry or host it comes from. Never a URL. }
        last_read_at: { type: [string, "null"], format: date-time, description: "Time of the last read by a client, in UTC; null if there was none." }

    TransferList:
      type: object
      description: Transfers to clients.
      required: [transfers]
      properties:
        transfers:
          type: array
          description: Running transfers, oldest first, then a few that ended recently.
          items: { $ref: "#/components/schemas/Transfer" }
    Transfer:
      type: object
      description: One response to a client.
      required:
        - id
        - key
        - name
        - kind
        - door
        - state
        - closed_by_client
        - done_bytes
        - total_bytes
        - source_bytes
        - rate_bytes_per_second
        - started_at
        - correlation_id
      properties:
        id: { type: string, description: Unique on this node. }
        key: { type: string, description: The content's key. }
        name: { type: [string, "null"], description: "The name of its image, file or model, as in `/api/v1/items`; null if it has none." }
        kind: *content_kind
        door: { type: string, enum: [mirror, files], description: "`/v2` or `/blobs`." }
        state:
          type: string
          enum: [waiting, running, finished, broken]
          description: "`waiting` for the first byte, `running`, `finished`, or `broken` if the node aborted the response."
        closed_by_client:
          type: boolean
          description: |
            Whether the client closed the connection before the end; the state is then `finished`. containerd does this for parallel downloads
            of a layer: it requests ranges without an end, and reads only a part of each response.
        done_bytes: { type: integer, minimum: 0, description: Bytes sent to the client. }
        total_bytes: { type: [integer, "null"], minimum: 0, description: Size of the response; null if upstream has not reported it yet. }
        source_bytes: { $ref: "#/components/schemas/BytesBySource" }
        rate_bytes_per_second: { type: number, minimum: 0, description: Average over the last seconds. }
        started_at: { type: string, format: date-time, description: "Time of the request, in UTC." }
        correlation_id: { type: string, description: Identifies the request in the logs. }

    SampleList:
      type: object
      description: Earlier values of `bytes.served` of the status.
      required: [samples]
      properties:
        samples: { type: array, description: Oldest first., items: { $ref: "#/components/schemas/Sample" } }
    Sample:
      type: object
      description: The bytes that the node had sent to clients at one time.
      required: [age_seconds, served]
      properties:
        age_seconds: { type: number, minimum: 0, description: How long ago that was. }
        served: { $ref: "#/components/schemas/BytesBySource" }

    ImageList:
      type: object
      description: Bytes that upstream has sent, by image and file.
      required: [members, images]
      properties:
        members: { type: integer, minimum: 1, description: "Number of members in the sum, including this node." }
        images:
          type: array
          description: Newest first.
          items: { $ref: "#/components/schemas/Image" }
    Image:
      type: object
      description: Bytes of one image or file that upstream has sent to all members.
      required: [name, size_bytes, upstream_bytes, distinct_bytes, copies, last_at]
      properties:
        name: { type: string, description: "`<registry>/<repository>`, `<hub>/<repository>`, or a URL's host and a short ID. Only the host for content that was fetched with a client's credential (unless `--consent cluster`), for gated models, and with `--consent upstream`." }
        size_bytes: { type: integer, minimum: 0, description: Total size of its blobs and files of which upstream has sent anything. }
        upstream_bytes: { type: integer, minimum: 0, description: Bytes sent by upstream. }
        distinct_bytes: { type: integer, minimum: 0, description: Distinct bytes among them. }
        copies: { type: number, minimum: 0, description: "`upstream_bytes` divided by `distinct_bytes`." }
        last_at: { type: string, format: date-time, description: "Time of the latest bytes from upstream, in UTC." }

    Event:
      description: An event of `/api/v1/events`. Its name determines the type of its data.
      oneOf:
        - $ref: "#/components/schemas/StatusEvent"
        - $ref: "#/components/schemas/MembersEvent"
        - $ref: "#/components/schemas/TransfersEvent"
        - $ref: "#/components/schemas/ImagesEvent"
    StatusEvent:
      type: object
      description: This node's status has changed.
      required: [event, data]
      properties:
        event: { type: string, enum: [status], description: The event's name. }
        data: { $ref: "#/components/schemas/Status" }
    MembersEvent:
      type: object
      description: A member has joined, left or changed.
      required: [event, data]
      properties:
        event: { type: string, enum: [members], description: The event's name. }
        data: { $ref: "#/components/schemas/MemberList" }
    TransfersEvent:
      type: object
      description: A transfer has started, ended or progressed.
      required: [event, data]
      properties:
        event: { type: string, enum: [transfers], description: The event's name. }
        data: { $ref: "#/components/schemas/TransferList" }
    ImagesEvent:
      type: object
      description: Upstream has sent more bytes.
      required: [event, data]
      properties:
        event: { type: string, enum: [images], description: The event's name. }
        data: { $ref: "#/components/schemas/ImageList" }

    TokenForm:
      type: object
      description: A login with OAuth 2.
      required: [service, grant_type]
      properties:
        service: { type: string, description: The registry that the token is for., examples: [ghcr.io] }
        grant_type: { type: string, description: "`password` or `refresh_token`.", examples: [password] }
        username: { type: string, description: "With `password`, the user's name.", examples: [user] }
        password: { type: string, description: "With `password`, the user's password.", examples: [secret] }
        refresh_token: { type: string, description: "With `refresh_token`, an identity token.", examples: [token] }

    PathsForm:
      type: object
      description: The files of a repository to describe.
      required: [paths]
      properties:
        paths: { type: string, description: The path of a file. The field may be repeated., examples: [config.json] }

    PreheatRequest:
      type: object
      description: What to pre-pull, and onto which nodes.
      required: [references]
      properties:
        references:
          type: array
          description: Images, URLs, and models such as `hf://owner/name`.
          minItems: 1
          maxItems: 100
          items: { type: string }
        nodes:
          description: All live members, or this number of them, starting with this node.
          default: all
          oneOf:
            - { type: string, enum: [all] }
            - { $ref: "#/components/schemas/NodeCount" }
        include:
          type: array
          description: Of models, only the files that match one of these patterns, as in `hf download`. Default is all files.
          maxItems: 100
          items: { type: string }
        exclude:
          type: array
          description: Of models, no files that match one of these patterns.
          maxItems: 100
          items: { type: string }
      additionalProperties: false
    NodeCount:
      type: integer
      minimum: 1
      description: A number of nodes.
    Preheat:
      type: object
      description: A preheat and its progress.
      required: [id, references, state, started_at, finished_at, nodes]
      properties:
        id: { type: string, description: Its ID on the node that started it. }
        references:
          type: array
          description: The requested references; URLs without their folders and query string.
          items: { type: string }
        state:
          type: string
          enum: [running, finished, failed]
          description: "`failed` if at least one node failed, and no node is running any more."
        started_at: { type: string, format: date-time, description: "Start time, in UTC." }
        finished_at: { type: [string, "null"], format: date-time, description: "Time when the last node ended, in UTC; null while it runs." }
        nodes:
          type: array
          description: The progress of each node.
          items: { $ref: "#/components/schemas/PreheatNode" }
    PreheatNode:
      type: object
      description: The progress of a preheat on one node.
      required: [name, state, done_bytes, total_bytes, error, left_out]
      properties:
        name: { type: string, description: The node's name. }
        state: { type: string, enum: [waiting, running, finished, failed], description: The state of this node's part. }
        done_bytes: { type: integer, minimum: 0, description: "Cached bytes. When the node has finished, they are also verified, if there is a digest." }
        total_bytes: { type: [integer, "null"], minimum: 0, description: Total size; null until it is known. }
        error: { type: [string, "null"], description: "Why it failed, and how to fix it." }
        left_out: { type: [string, "null"], description: "Foreign layers (Windows) that are available neither from the registry nor from their URLs, and why." }

    RegistryCheckRequest:
      type: object
      description: An image about which to ask the registry.
      required: [image, running, platforms, fetch]
      properties:
        image: { type: string, description: The image as a pod names it. }
        running: { type: array, maxItems: 16, items: { type: string }, description: The digests that pods run under that name. }
        platforms: { type: array, maxItems: 16, items: { type: string }, description: The platforms whose manifests and layers are checked too. }
        fetch: { type: boolean, description: Whether to download the layers that no node has. }
      additionalProperties: false
    RegistryVerdict:
      type: object
      description: The registry's response to an image and a pull secret.
      required: [outcome, error, fetched_bytes]
      properties:
        outcome:
          type: string
          enum: [accepted, denied, rejected, refused, unanswered, not_mirrored]
          description: >-
            `denied` in this repository, or `rejected` in all repositories of the registry, is recorded on all nodes. `refused` is any other
            refusal, such as a 404. `unanswered` is an outage or a rate limit. With `not_mirrored`, the registry was not asked.
        error: { type: [string, "null"], description: Why the check or a download has failed. }
        fetched_bytes: { type: integer, minimum: 0, description: The size of the downloaded layers. }
    SimulationRequest:
      type: object
      description: A pull to simulate.
      required: [image, platform]
      properties:
        image: { type: string, description: The image as a pod names it. }
        platform: { type: string, description: The new node's platform. }
      additionalProperties: false
    SimulatedPull:
      type: object
      description: The result of a simulated pull.
      required: [obstacle, nodes]
      properties:
        obstacle:
          type: [string, "null"]
          description: Why the pull would fail, as docs/outages.md explains; null if it would work.
          enum: [not_linux, not_mirrored, not_listed, strict_consent, imported, unknown_image, no_platform, no_access, missing_layers, null]
        nodes: { type: integer, minimum: 0, description: "How many nodes have the image's rarest layer; 0 if its layers are unknown." }
    ImageNames:
      type: object
      description: Some images.
      required: [images]
      properties:
        images: { type: array, maxItems: 1000, items: { type: string }, description: Their references. }
      additionalProperties: false
    Purge:
      type: object
      description: What was removed.
      required: [target, forgotten_bytes, forgotten_contents, nodes]
      properties:
        target: { type: string, description: "What to remove; a URL without its folders and query string." }
        forgotten_bytes: { type: integer, minimum: 0, description: Total of all nodes. }
        forgotten_contents: { type: integer, minimum: 0, description: Total of all nodes. }
        nodes:
          type: array
          description: The result of each node.
          items: { $ref: "#/components/schemas/PurgedNode" }
    PurgedNode:
      type: object
      description: What one node removed.
      required: [name, forgotten_bytes, forgotten_contents, kept, error]
      properties:
        name: { type: string, description: The node's name. }
        forgotten_bytes: { type: integer, minimum: 0, description: Freed disk space. }
        forgotten_contents: { type: integer, minimum: 0, description: "Number of removed entries. A URL may have several versions." }
        kept: { type: boolean, description: "Whether the node has left some of it in place, because it is kept." }
        error: { type: [string, "null"], description: "Why the request to this node failed; null if it succeeded." }
