# A cluster to try: a registry and three nodes, more with `--scale node=3`. For docker-compose 1.29 and Compose v2.
#
#   docker-compose up --detach
#   skopeo copy --dest-tls-verify=false docker://docker.io/library/nginx docker://127.0.0.1:5500/demo/app:v1
#   docker-compose exec node1 peerd pull registry:5000/demo/app:v1
#   docker-compose exec node2 peerd pull registry:5000/demo/app:v1      the bytes come from a peer
#   docker-compose up --detach --scale node=3
#   docker-compose --profile monitoring up --detach                     dashboards at http://127.0.0.1:3000
#   docker-compose --profile monitoring down --volumes                  nothing is left
#
# Nodes find each other with Serf, and `certs` creates their CA. Ports are published on 127.0.0.1 only.

x-node: &node
  image: ${PEERD_IMAGE:-peerd:local}
  # The script issues the node's certificate as root, then serves as the image's user.
  entrypoint: ["/deploy/node.sh"]
  user: root
  cap_drop: [ALL]
  cap_add: [CHOWN, SETGID, SETUID]
  security_opt: [no-new-privileges]
  read_only: true
  tmpfs:
    - /run/peerd
    - /tmp
  volumes:
    - ca:/ca:ro
    - ./deploy/compose/node.sh:/deploy/node.sh:ro
  depends_on:
    certs:
      condition: service_completed_successfully
    registry:
      condition: service_healthy
  healthcheck:
    interval: 5s
  stop_grace_period: 40s # longer than --drain-timeout
  restart: on-failure

x-node-environment: &node-environment
  PEERD_MEMBERSHIP: serf
  # One running node is enough.
  PEERD_JOIN: node1:7946 node2:7946 node3:7946
  PEERD_REGISTRY: registry:5000=http://registry:5000
  PEERD_METRICS_ADDR: 0.0.0.0:5004
  PEERD_CACHE_SIZE: 2GiB
  # With the default of 20%, nodes would keep nothing on a workstation whose disk is fuller than that.
  PEERD_CACHE_MIN_FREE: 1GiB

# Docker can only publish ports that listen on the container's own address. So the other containers can reach them, too. In a cluster,
# keep --http-addr on loopback.
x-published-environment: &published-environment
  <<: *node-environment
  PEERD_HTTP_ADDR: 0.0.0.0:5000

services:
  certs:
    build: .
    image: ${PEERD_IMAGE:-peerd:local}
    entrypoint: ["/deploy/certs.sh"]
    user: root
    cap_drop: [ALL]
    network_mode: none
    healthcheck:
      disable: true
    volumes:
      - ca:/ca
      - ./deploy/compose/certs.sh:/deploy/certs.sh:ro

  registry:
    image: registry:2
    ports: ["127.0.0.1:5500:5000"]
    volumes:
      - ./deploy/compose/registry.yml:/etc/docker/registry/config.yml:ro
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:5000/v2/"]
      interval: 2s
      timeout: 5s
      retries: 15

  node1:
    <<: *node
    environment:
      <<: *published-environment
      PEERD_NODE_NAME: node1
    ports: ["127.0.0.1:30001:5000"]

  node2:
    <<: *node
    environment:
      <<: *published-environment
      PEERD_NODE_NAME: node2
    ports: ["127.0.0.1:30002:5000"]

  node3:
    <<: *node
    environment:
      <<: *published-environment
      PEERD_NODE_NAME: node3
    ports: ["127.0.0.1:30003:5000"]

  # For `--scale`. Each node has the name of its container.
  node:
    <<: *node
    environment: *node-environment

  prometheus:
    image: prom/prometheus:v2.55.1
    profiles: [monitoring]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./deploy/compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/prometheus/alerts.yaml:/etc/prometheus/alerts.yaml:ro

  grafana:
    image: grafana/grafana:11.3.0
    profiles: [monitoring]
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/peerd/dashboards/peerd.json
    volumes:
      - ./deploy/compose/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/compose/grafana/dashboards:/etc/peerd/dashboards:ro

volumes:
  ca:
