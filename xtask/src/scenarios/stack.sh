# A Compose file with the feed reader Miniflux, its PostgreSQL, and Redis. MINIFLUX and REDIS are folders with their
# unpacked packages.
: || { . prelude.sh; . disks.sh; . nodes.sh; . images.sh; . registry.sh; . postgres_image.sh; } # Never runs: see .shellcheckrc.

apply() { blixard apply -f reader/compose.yaml --timeout 15m "$@"; }
# shellcheck disable=SC2120 # `eventually` passes the arguments.
api() { curl --silent --fail --max-time 60 --user "admin:$password" "$@" http://127.0.0.1:8080/v1/categories; }
redis() { blixard vm exec cache --timeout 5m -- redis-cli "$@"; }
host_of() { blixard vm show "$1" -o json | field node; }
boot_of() { blixard vm exec "$1" --timeout 5m -- cat /proc/sys/kernel/random/boot_id; }
is_protected() { blixard vm show "$1" | grep -q '^replica .*in sync, flushes wait'; }
has_data() { api | grep -q '"title":"cooking"' && [ "$(redis get visits)" = 7 ]; }

# Kills a node with its router and all of its guests.
lose_host() {
    processes=$(pgrep -f "router .*node$1/" || true)
    for vm in web db cache; do
        [ "$(host_of $vm)" = "$1" ] || continue
        guest=$(blixard vm show $vm | sed -n 's/^process *//p')
        processes="$processes $(awk '{ print $4 }' "/proc/$guest/stat") $guest"
    done
    kill_node "$1"
    echo "$processes" | xargs kill -KILL
}

step "umoci builds Redis, Miniflux, and a version of Miniflux that cannot start"
build redis "$REDIS"
umoci config --image oci:redis --config.cmd redis-server --config.workingdir /data --config.volume /data
push oci:oci:redis "docker://$registry/redis:8"
build miniflux "$MINIFLUX"
umoci config --image oci:miniflux --config.cmd miniflux --config.user 65534 --config.env LISTEN_ADDR=0.0.0.0:8080
push oci:oci:miniflux "docker://$registry/miniflux:2"
umoci config --image oci:miniflux --tag broken --config.env LOG_LEVEL=unknown --config.cmd false
push oci:oci:broken "docker://$registry/miniflux:3"

password=Zk3v9Qm2xT7pLw4r
mkdir reader nas
printf 'REGISTRY=%s\nPASSWORD="%s" # of the database and the admin\n' "$registry" $password >reader/.env
cat >reader/compose.yaml <<'END'
x-common: &common
  restart: unless-stopped

x-blixard: {ha: true, rpo: 0, backup: nas}

services:
  web:
    <<: *common
    image: ${REGISTRY}/miniflux:${WEB_VERSION:-2}
    container_name: miniflux
    ports:
      - "8080:8080"
    depends_on:
      db:
        condition: service_healthy
      cache:
        condition: service_started
    environment:
      - DATABASE_URL=postgres://postgres:${PASSWORD:?}@db/postgres?sslmode=disable
      - RUN_MIGRATIONS=1
      - CREATE_ADMIN=1
      - ADMIN_USERNAME=admin
      - ADMIN_PASSWORD=${PASSWORD}
    healthcheck:
      test: ["CMD", "/usr/bin/miniflux", "-healthcheck", "auto"]
      interval: 10s
      start_period: 10m
  db:
    <<: *common
    image: ${REGISTRY}/postgres:${DB_VERSION:-17.1}
    environment:
      POSTGRES_PASSWORD: ${PASSWORD}
    volumes:
      - data:/var/lib/postgresql/data
    healthcheck:
      test: pg_isready -h 127.0.0.1 -U postgres
      interval: 10s
      start_period: 10m
  cache:
    <<: *common
    image: ${REGISTRY}/redis:8
    command: redis-server --appendonly yes --appendfsync always

volumes:
  data:
END

step "the file is applied, and a second apply changes nothing"
start 1
start 2 --join "$(blixard cluster token create)"
start 3 --join "$(blixard cluster token create)"
blixard backup target add nas "$PWD/nas" --no-encryption
apply --dry-run >plan.out 2>&1
same "$(grep -c $password plan.out)" 0
apply
eventually api --data '{"title": "cooking"}'
same "$(redis incrby visits 7)" 7
apply 2>&1 | grep '3 unchanged'

step "a new tag updates only its service"
boots="$(boot_of web) $(boot_of cache)"
echo DB_VERSION=17.2 >>reader/.env
apply
same "$(blixard vm exec db -- cat /version)" 17.2
same "$(boot_of web) $(boot_of cache)" "$boots"
eventually has_data

step "after a version that fails, the command of the error goes back"
same "$(WEB_VERSION=3 exit_code apply 2>failed.out)" 8
cat failed.out
eval "$(sed -n 's/.*`\(blixard vm snapshot restore [^`]*\)`.*/\1/p' failed.out)"
eventually has_data
apply

step "each service has a backup"
for vm in web db cache; do blixard backup create $vm; done
blixard backup verify db

step "it answers with its data after the loss of the database's host"
for vm in web db cache; do eventually is_protected $vm; done
lost=$(host_of db)
BLIXARD_NODE_ADDR="$PWD/node$((lost % 3 + 1))/node-$((lost % 3 + 1))-registry.json"
lose_host "$lost"
eventually has_data
[ "$(host_of db)" != "$lost" ]
