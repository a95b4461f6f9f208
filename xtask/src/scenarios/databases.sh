# PostgreSQL and Redis from images, with the commands of docs/postgresql.md. POSTGRESQL and REDIS are folders with their
# unpacked packages.
: || { . prelude.sh; . disks.sh; . nodes.sh; . images.sh; . registry.sh; . postgres_image.sh; } # Never runs: see .shellcheckrc.

shown() { blixard vm show db | sed -n "s/^$1  *\([^ ,]*\).*/\1/p"; }
has_health() { [ "$(shown health)" = "$1" ]; }
is_on_another_host() { [ "$(blixard vm show db -o json | field node)" != "$1" ] && is_running; }
# A running database always has some new writes, so this uses the age of the replica. Both times have whole seconds.
is_replicated_since() {
    age=$(blixard vm show db | sed -n 's/^replica .*in sync, \([0-9]*\)s old.*/\1/p')
    [ -n "$age" ] && [ $(($(date +%s) - age)) -gt $(($1 + 2)) ]
}
# Runs a statement in a new container, which reaches db by its name.
sql() { blixard run --rm "$postgres:17.1" --env PGPASSWORD=secret -- psql -h db -U postgres -Atqc "$1"; }
# Runs psql outside of the cluster, through `vm forward`.
outside_sql() {
    PGPASSWORD=secret chroot "$POSTGRESQL" /usr/lib/postgresql/17/bin/psql -h 127.0.0.1 -U postgres -Atq -v ON_ERROR_STOP=1 "$@"
}
# Prints statements that commit one row after the other from this number on, and print the number of each.
commits_from() { seq "$1" $(($1 + 99999)) | sed 's/.*/insert into commits values (&);\n\\echo &/'; }
has_lines() { [ "$(wc -l <"$1")" -ge "$2" ]; }
talk_to() { BLIXARD_NODE_ADDR="$PWD/node$1/node-$1-registry.json"; }
all_orders="select string_agg(item, ' ' order by item) from orders"

step "PostgreSQL initialises a new volume, and becomes healthy"
start 1
start 2 --join "$(blixard cluster token create)"
start 3 --join "$(blixard cluster token create)"
echo POSTGRES_PASSWORD=secret >db.env
blixard volume create data --size 1G
blixard vm create db --image "$postgres:17.1" --env-file db.env --volume data:/var/lib/postgresql/data --ha --rpo 10s
soon has_health starting
eventually has_health healthy

step "a second container reaches it by its name, and writes rows"
same "$(sql "create table orders (item text); insert into orders values ('apple'), ('bread'); $all_orders")" "apple bread"
same "$(blixard vm list -o name)" db

step "an update keeps the rows and the address, and leaves the old root in the trash"
guest_address=$(shown network) old=$(shown id)
blixard vm set db --image "$postgres:17.2" --rollback
has_logged db 'received fast shutdown request'
has_logged db 'database system is shut down'
eventually has_health healthy
same "$(blixard vm exec db -- cat /version) $(shown network)" "17.2 ${guest_address:?}"
same "$(sql "insert into orders values ('cheese'); $all_orders")" "apple bread cheese"
blixard trash list -o json | grep -q "${old:?}"

step "it loses its host, and answers again with its rows"
soon is_replicated_since "$(date +%s)"
host=$(blixard vm show db -o json | field node)
kill_host "$host"
talk_to $((host % 3 + 1))
eventually is_on_another_host "$host"
eventually has_health healthy
same "$(sql "$all_orders")" "apple bread cheese"

step "with --rpo 0, it loses its host twenty times, and lacks no row that a client outside has committed"
blixard vm set db --rpo 0
sql "create table commits (number integer primary key)"
committed=0
for loss in $(seq 21); do
    start "$host"
    eventually status_has 'in sync, flushes wait'
    host=$(blixard vm show db -o json | field node)
    talk_to $((host % 3 + 1))
    "$PROGRAM" vm forward db 5432 >forward.log 2>&1 &
    forward=$!
    soon outside_sql -c '' 2>/dev/null
    same "$(outside_sql -c "select count(*) from commits where number <= $committed")" "$committed"
    [ "$loss" != 21 ] || break

    # A row whose commit the client has not seen may be there too.
    : >committed
    commits_from "$(outside_sql -c 'select count(*) + 1 from commits')" | outside_sql >committed 2>/dev/null &
    client=$!
    soon has_lines committed $((20 * loss))
    kill_host "$host"
    kill "$forward"
    wait "$forward" "$client" 2>/dev/null || true
    committed=$(tail -n 1 committed)
    eventually is_on_another_host "$host"
    echo "loss $loss: node $host, after row $committed"
done
kill "$forward"
blixard vm stop db

step "Redis runs with another command, and answers a second container"
build redis "$REDIS"
umoci config --image oci:redis --config.cmd redis-server
push oci:oci:redis "docker://$registry/redis"
# With the command of its image, Redis has no password, and refuses other hosts.
blixard run --detach --name cache "$registry/redis" -- redis-server --requirepass secret
eventually has_logged cache 'Ready to accept connections'
same "$(blixard run --rm "$registry/redis" --env REDISCLI_AUTH=secret -- redis-cli -h cache incrby visits 7)" 7
