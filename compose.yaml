# Three servers that tolerate the failure of any one, a database for an application, and a backup. docs/containers.md has the
# runbooks, and examples/compose-app has one server with an application.
#
#   docker compose up --detach --wait
#   docker compose exec alpha catstore status
#
# An application in this project mounts the volume `shop`, and finds its URL in the file `url`. Requests from the host need
# the admin token:
#
#   TOKEN=$(docker compose exec -T alpha cat /etc/catstore/token)
#   REDISCLI_AUTH=$TOKEN redis-cli -p 3000 set A happy
#
# After a change of the image or of the servers' settings, `docker compose up` stops all three at once. To keep serving:
#
#   for server in alpha beta gamma; do docker compose up --detach --wait --no-deps $server || break; done
#
# Traffic is not encrypted, so ports are published only on 127.0.0.1. `docker compose down` keeps the data, the tokens and the
# backup; --volumes deletes them all.

name: catstore

x-container: &container
  image: catstore
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *container
  command: server --peers alpha,beta,gamma
  environment:
    CATSTORE_TOKEN_FILE: /etc/catstore/token
    # The traffic stays on this machine.
    CATSTORE_PLAINTEXT: "true"
    CATSTORE_SHARED_ADDRESS: catstore
    CATSTORE_AWAIT_RESTORE: ${CATSTORE_AWAIT_RESTORE:-}
    # These ports are not published, because they send clients to names that only other containers can resolve.
    CATSTORE_SENTINEL_PORT: 26379
    CATSTORE_CLUSTER_PORT: 7379
  networks:
    default:
      aliases: [catstore]
  depends_on:
    tokens:
      condition: service_completed_successfully
  restart: unless-stopped
  stop_grace_period: 15s

services:
  # Generates the tokens at the first start.
  tokens:
    <<: *container
    build: .
    entrypoint:
      - sh
      - -ec
      - |
        test -s /etc/catstore/token || catstore token /etc/catstore/token
        test -s /run/catstore/tokens || catstore token database >/run/catstore/tokens
        echo "redis://default:$$(head -n 1 /run/catstore/tokens)@catstore:3000" >/run/catstore/url
    network_mode: none
    healthcheck:
      disable: true
    volumes:
      - token:/etc/catstore
      - shop:/run/catstore

  alpha:
    <<: *server
    hostname: alpha
    ports: ["127.0.0.1:3000:3000"]
    volumes: ["token:/etc/catstore:ro", "scratch:/tmp", "alpha:/var/lib/catstore"]

  beta:
    <<: *server
    hostname: beta
    ports: ["127.0.0.1:3001:3000"]
    volumes: ["token:/etc/catstore:ro", "scratch:/tmp", "beta:/var/lib/catstore"]

  gamma:
    <<: *server
    hostname: gamma
    ports: ["127.0.0.1:3002:3000"]
    volumes: ["token:/etc/catstore:ro", "scratch:/tmp", "gamma:/var/lib/catstore"]

  # Opens the first cluster, and records its ID beside the token. If the servers lose their volumes, the empty cluster that they
  # create then has another ID, and stays closed.
  init:
    <<: *container
    entrypoint:
      - sh
      - -ec
      - |
        case "$$CATSTORE_AWAIT_RESTORE" in "" | 0 | [fFnN]* | [oO][fF][fF]) ;; *) catstore status --wait ;; esac
        test -s /etc/catstore/cluster-id || { catstore init --dry-run >/etc/catstore/cluster-id; sync -f /etc/catstore; }
        catstore init --cluster-id "$$(cat /etc/catstore/cluster-id)"
    environment:
      CATSTORE_MASTER: alpha,beta,gamma
      CATSTORE_TOKEN_FILE: /etc/catstore/token
      CATSTORE_AWAIT_RESTORE: ${CATSTORE_AWAIT_RESTORE:-}
    depends_on: [alpha, beta, gamma]
    healthcheck:
      disable: true
    volumes: ["token:/etc/catstore"]

  # Creates the database, or updates it, at every `docker compose up`.
  databases:
    <<: *container
    command: database apply shop --tokens /run/catstore/tokens --max-size 10GiB
    environment:
      CATSTORE_MASTER: alpha,beta,gamma
      CATSTORE_TOKEN_FILE: /etc/catstore/token
    depends_on:
      init:
        condition: service_completed_successfully
    healthcheck:
      disable: true
    volumes: ["token:/etc/catstore:ro", "shop:/run/catstore:ro"]

  # Run `history`, `undo` and `restore` here. The repository is a volume, unless REPOSITORY is an s3:// URL.
  backup:
    <<: *container
    command: backup --follow ${REPOSITORY:-/var/lib/catstore/repository} --keep ${KEEP:-1d}
    environment:
      - CATSTORE_MASTER=alpha,beta,gamma
      - CATSTORE_TOKEN_FILE=/etc/catstore/token
      - AWS_ACCESS_KEY_ID
      - AWS_SECRET_ACCESS_KEY
      - AWS_REGION
      - AWS_ENDPOINT_URL
    depends_on:
      databases:
        condition: service_completed_successfully
        required: false
    healthcheck:
      disable: true
    restart: unless-stopped
    # Compose starts no new server before this has stopped. What it has not archived by then waits in the servers.
    stop_grace_period: 5s
    volumes: ["token:/etc/catstore:ro", "scratch:/tmp", "backup:/var/lib/catstore"]

volumes:
  alpha:
  beta:
  gamma:
  backup:
  scratch:
  shop:
  token:
