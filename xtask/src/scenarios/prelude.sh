# Prepares a scenario, in an empty folder and in new namespaces. PROGRAM is the path of blixard, IMAGE that of the Debian
# image, and MIRROR its package archive. PACKAGES is a folder with unpacked packages.
blixard() { "$PROGRAM" "$@"; }
step() { echo "$0: $*"; }
same() { [ "$1" = "$2" ] || { echo "expected \"$2\", got \"$1\"" >&2; exit 1; }; }
exit_code() { "$@" >&2 && echo 0 || echo $?; }

# Repeats a command until it succeeds, for at most ten minutes.
eventually() {
    deadline=$(($(date +%s) + 600))
    until "$@"; do
        [ "$(date +%s)" -lt "$deadline" ] || { echo "timeout: $*" >&2; exit 1; }
        sleep 2
    done
}

# Starts a node with these flags, and waits until it answers.
start_node() {
    nodes=$((${nodes:-0} + 1))
    blixard node "$@" >"$HOME/node-$nodes.log" 2>&1 &
    eventually grep -qi 'is ready' "$HOME/node-$nodes.log"
}

explain_failure() {
    [ $? != 0 ] || return 0
    tail -n 20 "$HOME"/*.log || true
    for vm in $(blixard vm list -o name); do
        blixard vm status "$vm" && blixard vm logs --tail 40 "$vm"
    done
}
trap explain_failure EXIT

export HOME="$PWD" SSL_CERT_FILE="$PWD/authority.pem"
ip link set lo up
# A node that runs as root has its settings and its data in these folders.
mkdir settings lib
mount --bind lib /var/lib
[ ! -d /etc/blixard ] || mount --bind settings /etc/blixard

# Guests ask this host's name server, and reach its loopback interface as 10.0.2.2.
echo 'nameserver 127.0.0.1' >resolv.conf
mount --bind resolv.conf /etc/resolv.conf
dnsmasq --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --local=/#/ \
    --host-record=cloud.debian.org,127.0.0.1 --host-record=deb.debian.org,10.0.2.2

certificate() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 "$@" 2>openssl.out; }
certificate -subj /CN=authority -keyout authority.key -out authority.pem
certificate -subj /CN=server -keyout server.key -out server.pem -CA authority.pem -CAkey authority.key \
    -addext subjectAltName=DNS:cloud.debian.org -addext basicConstraints=CA:FALSE

latest=www/images/cloud/trixie/latest
mkdir -p $latest
ln -s "$MIRROR" www/debian
ln -s "$IMAGE" $latest/debian-13-genericcloud-amd64.qcow2
(cd $latest && sha512sum debian-* >SHA512SUMS)
cat >nginx.conf <<END
user root;
pid nginx.pid;
events {}
http {
    access_log off;
    $(for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path nginx.tmp;"; done)
    server {
        listen 127.0.0.1:80;
        listen 127.0.0.1:443 ssl;
        ssl_certificate server.pem;
        ssl_certificate_key server.key;
        root www;
    }
}
END
"$PACKAGES/usr/sbin/nginx" -p "$PWD" -c nginx.conf -e nginx.log

