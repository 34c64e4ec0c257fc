# A shop whose orders go through a job queue, on one catstore server with a declared database and a backup.
#
#   docker compose up
#   curl -X POST localhost:8080/orders
#
# docs/containers.md explains it.

name: shop

x-catstore: &catstore
  image: catstore
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  environment:
    CATSTORE_MASTER: catstore
    CATSTORE_TOKEN_FILE: /etc/catstore/token
    # The traffic stays on this machine.
    CATSTORE_PLAINTEXT: "true"
    CATSTORE_AWAIT_RESTORE: ${CATSTORE_AWAIT_RESTORE:-}

services:
  app:
    build: .
    image: shop
    pull_policy: never
    command: [sh, -c, "REDIS_URL=$$(cat /run/catstore/url) exec node app.js"]
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["url:/run/catstore:ro"]
    depends_on:
      # If a change of a limit is refused, the application still starts.
      databases:
        condition: service_completed_successfully
        required: false
    restart: unless-stopped

  # Generates the tokens at the first start, and gives the application its URL.
  tokens:
    <<: *catstore
    build: ../..
    entrypoint:
      - sh
      - -ec
      - |
        test -s /etc/catstore/token || catstore token /etc/catstore/token
        test -s /run/catstore/tokens || catstore token database >/run/catstore/tokens
        echo "redis://default:$$(head -n 1 /run/catstore/tokens)@catstore:3000" >/run/catstore/url
    healthcheck:
      disable: true
    volumes: ["token:/etc/catstore", "url:/run/catstore"]

  catstore:
    <<: *catstore
    command: server --advertise catstore
    volumes: ["token:/etc/catstore:ro", "scratch:/tmp", "data:/var/lib/catstore"]
    depends_on:
      tokens:
        condition: service_completed_successfully
    restart: unless-stopped

  # Number 0 holds the queue and the orders. Number 1 is a cache.
  databases:
    <<: *catstore
    entrypoint:
      - sh
      - -ec
      - |
        catstore database apply shop --tokens /run/catstore/tokens --max-size 10GiB
        catstore database apply shop/1 --max-size 1GiB --evict
    healthcheck:
      disable: true
    volumes: ["token:/etc/catstore:ro", "url:/run/catstore:ro"]
    depends_on: [catstore]

  backup:
    <<: *catstore
    command: backup --follow /var/lib/catstore/repository --keep 1d
    healthcheck:
      disable: true
    volumes: ["token:/etc/catstore:ro", "scratch:/tmp", "backup:/var/lib/catstore"]
    depends_on: [catstore]
    restart: unless-stopped
    stop_grace_period: 5s

volumes:
  backup:
  data:
  scratch:
  token:
  url:
