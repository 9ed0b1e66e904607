# A three-node cluster on one host:
#
#   docker compose up --build --detach
#   docker compose exec node1 oarlock status
#   docker compose --profile metrics up --detach    # adds Prometheus on port 9090
#
# For evaluation and tests only: the host is a single point of failure, and traffic on the Compose
# network is not encrypted (see cluster/compose.toml). Ports are published on loopback only.

x-node: &node
  image: ${OARLOCK_IMAGE:-oarlock:0.6.0}
  networks: [locks]
  restart: unless-stopped
  # A node needs up to five seconds to transfer leadership and drain requests, then closes its
  # files.
  stop_grace_period: 20s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  node1:
    <<: *node
    # Only this service builds the shared image, because parallel builds of one tag can fail.
    build:
      context: .
      dockerfile: cluster/Dockerfile
    environment: {OARLOCK_NODE_ID: "1"}
    ports:
      - "127.0.0.1:${OARLOCK_PORT_1:-7400}:7400"
      - "127.0.0.1:${OARLOCK_REDIS_PORT_1:-7402}:7402"
    volumes: ["node1:/var/lib/oarlock", "./cluster/compose.toml:/etc/oarlock/oarlock.toml:ro"]
  node2:
    <<: *node
    pull_policy: never
    environment: {OARLOCK_NODE_ID: "2"}
    ports:
      - "127.0.0.1:${OARLOCK_PORT_2:-7410}:7400"
      - "127.0.0.1:${OARLOCK_REDIS_PORT_2:-7412}:7402"
    volumes: ["node2:/var/lib/oarlock", "./cluster/compose.toml:/etc/oarlock/oarlock.toml:ro"]
  node3:
    <<: *node
    pull_policy: never
    environment: {OARLOCK_NODE_ID: "3"}
    ports:
      - "127.0.0.1:${OARLOCK_PORT_3:-7420}:7400"
      - "127.0.0.1:${OARLOCK_REDIS_PORT_3:-7422}:7402"
    volumes: ["node3:/var/lib/oarlock", "./cluster/compose.toml:/etc/oarlock/oarlock.toml:ro"]

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [metrics]
    networks: [locks]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./cluster/compose.prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./cluster/alerts.yml:/etc/prometheus/alerts.yml:ro
      - metrics:/prometheus

networks:
  locks: {}

volumes:
  node1: {}
  node2: {}
  node3: {}
  metrics: {}
