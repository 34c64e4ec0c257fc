# A local cluster: one master, and one group of three replicas that tolerates the failure of any one worker.
#
#   docker compose up --detach --wait
#   docker compose exec master catstore put A happy
#   docker compose exec master catstore status
#
# Requests from the host need the token that is generated on the first start:
#
#   TOKEN=$(docker compose exec -T master cat /etc/catstore/token)
#   curl -H "Authorization: Bearer $TOKEN" http://127.0.0.1:3000/kv/A
#   REDISCLI_AUTH=$TOKEN redis-cli -p 3000 get A
#
# `docker compose down` keeps the data and the token; add --volumes to delete them.
#
# Traffic is not encrypted, so ports are published only on 127.0.0.1. See docs/operations.md for TLS and for
# clusters that span several machines.

name: catstore

x-container: &container
  build: .
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  environment:
    CATSTORE_TOKEN_FILE: /etc/catstore/token
    CATSTORE_MASTER: master:3000
  # Workers retry until the master is up. They must not wait for it to be healthy: after a restart, the master
  # is not ready until it can reach the workers.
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

  master:
    <<: *node
    command: master 3000 --host 0.0.0.0 --advertise master
    ports:
      - 127.0.0.1:3000:3000
    volumes:
      - token:/etc/catstore:ro
      - master:/var/lib/catstore

  # With --clone 0, the first worker to register creates the group and the others join it.
  worker-a:
    <<: *node
    command: worker 3000 --host 0.0.0.0 --advertise worker-a --clone 0
    ports:
      - 127.0.0.1:3001:3000
    volumes:
      - token:/etc/catstore:ro
      - worker-a:/var/lib/catstore

  worker-b:
    <<: *node
    command: worker 3000 --host 0.0.0.0 --advertise worker-b --clone 0
    ports:
      - 127.0.0.1:3002:3000
    volumes:
      - token:/etc/catstore:ro
      - worker-b:/var/lib/catstore

  worker-c:
    <<: *node
    command: worker 3000 --host 0.0.0.0 --advertise worker-c --clone 0
    ports:
      - 127.0.0.1:3003:3000
    volumes:
      - token:/etc/catstore:ro
      - worker-c:/var/lib/catstore

volumes:
  token:
  master:
  worker-a:
  worker-b:
  worker-c:
