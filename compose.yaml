# A local cluster: three servers that tolerate the failure of any one.
#
#   docker compose up --detach --wait
#   docker compose exec alpha catstore put A happy
#   docker compose exec alpha catstore status
#   docker compose exec alpha catstore database create shop
#
# The last command prints a URL for the other containers of this project. Its host, catstore, stands for the servers that run.
#
# Requests from the host need the token that is generated on the first start:
#
#   TOKEN=$(docker compose exec -T alpha cat /etc/catstore/token)
#   curl -H "Authorization: Bearer $TOKEN" http://127.0.0.1:3000/kv/A
#   REDISCLI_AUTH=$TOKEN redis-cli -p 3000 get A
#
# `docker compose down` keeps the data and the token; add --volumes to delete them.
#
# Traffic is not encrypted, so ports are published only on 127.0.0.1. See docs/operations/deploy.md for TLS and
# for clusters that span several machines.

name: catstore

x-container: &container
  build: .
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *container
  command: server --peers alpha,beta,gamma
  environment:
    CATSTORE_TOKEN_FILE: /etc/catstore/token
    CATSTORE_SHARED_ADDRESS: catstore
    # These ports are not published, because they send clients to names that only other containers can resolve.
    CATSTORE_SENTINEL_PORT: 26379
    CATSTORE_CLUSTER_PORT: 7379
  networks:
    default:
      aliases: [catstore]
  depends_on:
    create-token:
      condition: service_completed_successfully
  restart: unless-stopped
  stop_grace_period: 15s

services:
  create-token:
    <<: *container
    entrypoint: [sh, -c, "test -f /etc/catstore/token || catstore token /etc/catstore/token"]
    network_mode: none
    healthcheck:
      disable: true
    volumes:
      - token:/etc/catstore

  alpha:
    <<: *server
    hostname: alpha
    ports:
      - 127.0.0.1:3000:3000
    volumes:
      - token:/etc/catstore:ro
      - alpha:/var/lib/catstore

  beta:
    <<: *server
    hostname: beta
    ports:
      - 127.0.0.1:3001:3000
    volumes:
      - token:/etc/catstore:ro
      - beta:/var/lib/catstore

  gamma:
    <<: *server
    hostname: gamma
    ports:
      - 127.0.0.1:3002:3000
    volumes:
      - token:/etc/catstore:ro
      - gamma:/var/lib/catstore

  # `docker compose --profile backup up --detach` starts it. The repository is a volume, unless REPOSITORY is an s3:// URL.
  backup:
    <<: *container
    profiles: [backup]
    command: backup --follow ${REPOSITORY:-/var/lib/catstore/repository} --master alpha:3000,beta:3000,gamma:3000
    environment:
      - CATSTORE_TOKEN_FILE=/etc/catstore/token
      # A restore replays a whole group there.
      - TMPDIR=/var/lib/catstore
      - AWS_ACCESS_KEY_ID
      - AWS_SECRET_ACCESS_KEY
      - AWS_REGION
      - AWS_ENDPOINT_URL
    depends_on:
      alpha:
        condition: service_healthy
    healthcheck:
      disable: true
    restart: unless-stopped
    volumes:
      - token:/etc/catstore:ro
      - backup:/var/lib/catstore

volumes:
  backup:
  token:
  alpha:
  beta:
  gamma:
