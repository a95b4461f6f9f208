# Pushes the image `postgres` in the versions 17.1 and 17.2. POSTGRESQL is a folder with its unpacked packages.
: || { . prelude.sh; . disks.sh; . nodes.sh; . images.sh; . registry.sh; } # Never runs: see .shellcheckrc.

postgres=$registry/postgres

step "umoci builds two versions of PostgreSQL, with an entry point that starts as root, and a health check"
cp -a "$POSTGRESQL" root
(
    cd root
    # Two thirds of the packages are a compiler for queries, Perl and translations.
    rm -r usr/lib/*-linux-gnu/libLLVM* usr/lib/*-linux-gnu/libz3* usr/lib/*-linux-gnu/perl usr/lib/postgresql/17/lib/bitcode \
        usr/share/perl usr/share/locale usr/share/i18n usr/share/doc
    add_users . postgres 999
    install -d -o 999 -g 999 var/lib/postgresql/data var/run/postgresql
    cat >usr/bin/entry-point <<'END'
#!/bin/sh -eu
[ "$1" = postgres ] || exec "$@"

if [ "$(id -u)" = 0 ]; then
    chown postgres: "$PGDATA"
    chmod 700 "$PGDATA"
    exec setpriv --reuid postgres --regid postgres --init-groups "$0" "$@"
fi

if [ ! -e "$PGDATA/PG_VERSION" ]; then
    echo "${POSTGRES_PASSWORD:?a new database needs a password}" >/tmp/password
    # This refuses a folder with any file, such as lost+found.
    initdb --pwfile /tmp/password --auth-host scram-sha-256 --auth-local trust
    rm /tmp/password
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
fi
exec "$@"
END
    chmod +x usr/bin/entry-point
)
umoci init --layout oci
build postgres root
umoci config --image oci:postgres --config.entrypoint entry-point --config.cmd postgres --config.stopsignal SIGINT \
    --config.env PATH=/usr/lib/postgresql/17/bin:/usr/bin --config.env PGDATA=/var/lib/postgresql/data \
    --config.volume /var/lib/postgresql/data
log_in
for version in 17.1 17.2; do
    echo $version >version
    umoci insert --image oci:postgres --tag $version version /version
    # Only Docker's format has health checks. Their times are in nanoseconds.
    push --format v2s2 oci:oci:$version dir:$version
    edit_image $version <<'END'
times = {'Interval': 5 * 10**9, 'Timeout': 60 * 10**9, 'StartPeriod': 600 * 10**9}
config['config']['Healthcheck'] = {'Test': ['CMD-SHELL', 'pg_isready -U postgres']} | times
END
    push --preserve-digests dir:$version "docker://$postgres:$version"
done
