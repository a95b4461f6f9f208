# Guests behind a NAT get certificates from Pebble through two public hosts, and answer curl and Chromium. Hosts 1 and 2
# are public, hosts 3 to 5 are at home, and this shell is the internet. FRONT is the script that stands before Pebble.
# GRPC_PEER is a client and server of gRPC, which GRPC_PYTHON runs.
: || . prelude.sh # Never runs: see .shellcheckrc.

on() {
    host=$1 && shift
    nsenter --net --target "$(cat "host$host.pid")" "$@"
}
has_own_network() { [ "$(readlink "/proc/$1/ns/net")" != "$(readlink /proc/self/ns/net)" ]; }
soon() { for _ in $(seq 600); do "$@" && return; sleep 0.2; done; echo "timeout: $*" >&2; exit 1; }

# Takes the name of a new host, its bridge and its address.
add_host() {
    unshare --net sleep infinity &
    echo $! >"host$1.pid"
    soon has_own_network $!
    on "$1" ip link set lo up
    add_card "$@" eth0
}
add_card() {
    ip link add "$1-$4" up master "$2" type veth peer name "$4" netns "$(cat "host$1.pid")"
    on "$1" sh -ec "ip link set $4 up; ip address add $3/24 dev $4"
}

# Each node runs a copy of the program, which an upgrade replaces.
start() {
    number=$1 && shift
    nsenter --net --target "$(cat "host$number.pid")" ./blixard node --id "$number" --data-dir "node$number" "$@" >>"node$number.log" 2>&1 &
    echo $! >"node$number.pid"
    soon answers "$number"
}
answers() { via "$1" vm list >/dev/null 2>&1; }
via() {
    number=$1 && shift
    on "$number" "$PROGRAM" "$@" --addr "$PWD/node$number/node-$number-registry.json"
}
blixard() { on "$asked" env BLIXARD_NODE_ADDR="$PWD/node$asked/node-$asked-registry.json" "$PROGRAM" "$@"; }
kill_node() { kill -KILL "$(cat "node$1.pid")" && { wait "$(cat "node$1.pid")" || true; } 2>/dev/null; }
json() { python3 -c "import json, sys; print(json.load(sys.stdin)$1)"; }
host_of() { blixard vm show "$1" -o json | json "['node']"; }
leader() { blixard cluster status -o json | json "['leader']"; }
proxies() { pgrep -f "^[^ ]*blixard proxy .*node$1/" || true; }
has_no_proxy() { [ -z "$(proxies .)" ]; }
shows() { blixard domain show "$1" | grep -q "$2"; }

# Takes a name, a public host, and further arguments of curl.
visit() {
    name=$1 host=$2 && shift 2
    curl --silent --show-error --fail --max-time 30 --cacert roots.pem --resolve "$name:443:192.0.2.1$host" "$@" "https://$name/${page:-}"
}
status_of() { visit "$@" --output /dev/null --write-out '%{http_code}' 2>/dev/null || true; }
serial_of() { visit "$1" "$2" --output /dev/null --write-out '%{certs}' | grep -m 1 '^Serial'; }
has_other_serial() { [ "$(serial_of "$1" "$2")" != "$3" ]; }
issued() { grep -c 'Issued certificate' pebble.log || true; }
add_records() { printf '192.0.2.11 %s\n192.0.2.12 %s\n' "$1" "$1" >>hosts; }
is_protected() { blixard vm show "$1" -o json | grep -q '"is_protected": true'; }

# Sends requests through both public hosts until `end_load`, which fails if one of them has failed.
begin_load() {
    rm -f finished && : >answered
    until [ -e finished ]; do
        for public in 1 2; do status_of "$1" $public && echo; done >>answered
    done &
    load=$!
    soon test -s answered
}
has_answers() { [ "$(wc -l <answered)" -gt "$1" ]; }
end_load() {
    soon has_answers $(($(wc -l <answered) + 6))
    touch finished && wait $load
    same "$(sort -u answered | xargs)" 200
}

step "the internet has a CA, two public hosts, and a home behind a NAT"
printf '127.0.0.1 localhost\n192.0.2.1 ca.test\n' >hosts && mount --bind hosts /etc/hosts
: >resolv.conf && mount --bind resolv.conf /etc/resolv.conf
for bridge in internet home; do ip link add $bridge up type bridge; done
ip address add 192.0.2.1/24 dev internet
for number in 1 2; do add_host $number internet 192.0.2.1$number; done
add_host nat internet 192.0.2.2
add_card nat home 192.168.1.1 eth1
on nat sysctl -qw net.ipv4.ip_forward=1
on nat nft 'add table nat; add chain nat out { type nat hook postrouting priority 100; }; add rule nat out oif eth0 masquerade'
for number in 3 4 5; do
    add_host $number home 192.168.1.$number
    on $number ip route add default via 192.168.1.1
done

openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca.test -addext subjectAltName=DNS:ca.test \
    -addext basicConstraints=critical,CA:FALSE -keyout ca.key -out ca.pem 2>/dev/null
echo '{"pebble": {"listenAddress": "127.0.0.1:14001", "managementListenAddress": "127.0.0.1:15000", "certificate": "ca.pem",
    "privateKey": "ca.key", "httpPort": 80, "tlsPort": 443, "certificateValidityPeriod": 7776000}}' >pebble.json
PEBBLE_VA_NOSLEEP=1 PEBBLE_AUTHZREUSE=0 pebble -config pebble.json >pebble.log 2>&1 &
python3 "$FRONT" >front.out 2>&1 &
soon curl --silent --insecure --output roots.pem https://127.0.0.1:15000/roots/0

cp "$PROGRAM" blixard
asked=1
start 1 --bind 192.0.2.11:7001 --label site=cloud
start 2 --bind 192.0.2.12:7001 --label site=cloud --join "$(blixard cluster token create)"
for number in 3 4 5; do
    start $number --bind 192.168.1.$number:7001 --label site=home --join "$(blixard cluster token create)"
done
blixard image import --name tiny --kernel "$KERNEL" --initrd "$INITRD" --cmdline 'quiet mitigations=off cryptomgr.notests'
blixard vm create wiki --image tiny --memory 256M --disk 16M --require site=home --ha
blixard vm exec wiki --timeout 5m -- 'mkdir /www/cgi-bin; printf "#!/bin/sh\necho; env\n" >/www/cgi-bin/env; chmod +x /www/cgi-bin/env'
same "$(proxies '')$(proxies 1)" ''

step "two commands give a guest its certificate"
same "$(exit_code blixard acme set https://ca.test:14000/dir --ca-file ca.pem)" 6
blixard acme set https://ca.test:14000/dir --ca-file ca.pem --agree-terms
add_records wiki.example.org
blixard vm set wiki --domain wiki.example.org@site=cloud 2>set.out
cat set.out
grep -q 'wiki.example.org A 192.0.2.12' set.out
same "$(status_of wiki.example.org 1 --http2) $(status_of wiki.example.org 2 --http1.1) $(issued)" '200 200 1'
same "$(curl --silent --output /dev/null --write-out '%{redirect_url}' http://wiki.example.org/a?b)" 'https://wiki.example.org/a?b'
same "$(proxies 3)" ''

step "the guest sees the proxy and the true client, and a browser sees the page"
page=cgi-bin/env visit wiki.example.org 2 --header 'X-Forwarded-For: 10.9.9.9' >env.out
grep -q '^REMOTE_ADDR=.*198.19.128.2' env.out
grep -qx 'HTTP_X_FORWARDED_FOR=192.0.2.1' env.out
openssl s_client -connect wiki.example.org:443 </dev/null 2>/dev/null | openssl x509 -pubkey -noout >public.pem
key_hash=$(openssl pkey -pubin -in public.pem -outform der | openssl dgst -sha256 -binary | base64)
browse() {
    chromium --headless --no-sandbox --user-data-dir=chromium --ignore-certificate-errors-spki-list="$key_hash" \
        --dump-dom https://wiki.example.org/ 2>/dev/null | grep -qF "$(visit wiki.example.org 1 | head -n 1)"
}
browse

step "no request fails in a live migration"
begin_load wiki.example.org
blixard vm migrate wiki -o json | grep -q '"mode": "live"'
browse
end_load

step "it answers after a failover"
eventually is_protected wiki
lost=$(host_of wiki)
guest=$(blixard vm show wiki | sed -n 's/^process *//p')
kill_node "$lost"
kill -KILL "$(awk '{ print $4 }' "/proc/$guest/stat")" "$guest"
eventually visit wiki.example.org 1
browse
start "$lost" --bind "192.168.1.$lost:7001" --label site=home

step "no request fails in a renewal, or while the proxies are replaced"
before=$(serial_of wiki.example.org 2)
old_proxy=$(proxies 1)
begin_load wiki.example.org
blixard domain renew wiki.example.org
soon has_other_serial wiki.example.org 2 "$before"
cp blixard new && mv new blixard
soon sh -c "! kill -0 $old_proxy 2>/dev/null"
end_load
same "$(issued) $(wc -l <replaced.log)" '2 1'

step "the proxy outlives its node, and the node replaces a killed proxy"
proxy=$(proxies 2)
kill_node 2
same "$(curl --silent --output /dev/null --write-out '%{http_code}' --header 'Host: wiki.example.org' http://192.0.2.12/)" 308
start 2 --bind 192.0.2.12:7001 --label site=cloud
eventually visit wiki.example.org 2
same "$(proxies 2)" "$proxy"
kill -KILL "$proxy"
eventually visit wiki.example.org 2

step "an upload of ten minutes begins, and has to outlast the dead nodes and the new routes below"
add_records files.example.org
blixard vm create files --image tiny --memory 256M --require site=home --domain files.example.org@site=cloud
blixard vm exec files --timeout 5m -- 'mkdir /www/cgi-bin; printf "#!/bin/sh\nsum=\$(md5sum); echo; echo \$sum\n" >/www/cgi-bin/sum; chmod +x /www/cgi-bin/sum'
head -c 6100K /dev/urandom >upload
page=cgi-bin/sum visit files.example.org 1 --max-time 900 --limit-rate 10K --data-binary @upload --write-out '%{time_total}' >upload.out &
uploader=$!

step "a leader that dies at any step of an order costs no second certificate"
for path in order-plz my-order authZ chalZ finalize-order certZ; do
    name=$(echo "$path" | tr Z z).example.org
    add_records "$name"
    before=$(issued)
    killed=$(leader)
    asked=$((killed % 2 + 1))
    echo "/$path" >hold
    blixard vm set wiki --domain "$name@site=cloud" >/dev/null 2>&1 &
    soon test -e held
    kill_node "$killed"
    rm hold held
    eventually shows "$name" 'valid for'
    same "$(issued)" $((before + 1))
    case $killed in
    1 | 2) start "$killed" --bind "192.0.2.1$killed:7001" --label site=cloud ;;
    *) start "$killed" --bind "192.168.1.$killed:7001" --label site=home ;;
    esac
    blixard vm set wiki --remove-domain "$name" >/dev/null
done

step "the advice of the CA moves a renewal forward, but not that of a removed name"
before=$(issued)
add_records advised.example.org
blixard vm set wiki --domain advised.example.org@site=cloud
soon grep -q /advice/ requests.log
touch renew-now
blixard cluster transfer-leader "$(($(leader) % 2 + 1))"
soon shows advised.example.org renewing
rm renew-now
blixard domain renew advised.example.org
shows certz.example.org unused
blixard domain delete certz.example.org

step "a wrong record, a closed port, a CAA record and a rate limit are named"
fails_with() {
    same "$(exit_code blixard vm set wiki --domain "$1@site=cloud" 2>failed.out)" 9
    grep "$2" failed.out
    shows "$1" "$2"
    blixard doctor | grep -q "$1: .*$2"
}
before=$(grep -c order-plz requests.log)
fails_with missing.example.org 'no A or AAAA record'
printf '192.0.2.11 closed.example.org\n192.0.2.2 closed.example.org\n' >>hosts
fails_with closed.example.org '192.0.2.2, whose port 80 does not answer'
same "$(grep -c order-plz requests.log)" "$before"
add_records caa.example.org && echo 403 caa >refuse
fails_with caa.example.org 'allow this CA in the CAA records'
add_records limited.example.org && echo 429 rateLimited >refuse
fails_with limited.example.org 'end of this limit'
rm refuse
blixard domain renew caa.example.org
shows limited.example.org 'next attempt *in [12]h'
for name in missing closed limited; do blixard vm set wiki --remove-domain $name.example.org >/dev/null; done

step "two guests share a name with an uploaded wildcard certificate, and restart without a failed request"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own -days 10 -addext 'subjectAltName=DNS:*.shop.test' \
    -addext basicConstraints=critical,CA:FALSE -keyout own.key -out own.pem 2>/dev/null
cat own.pem >>roots.pem
sed 's/$/\r/' own.pem | iconv -t UTF-16 >windows.pem
same "$(exit_code blixard domain set www.shop.test --certificate own.pem --key ca.key)" 6
blixard domain set www.shop.test --certificate windows.pem --key own.key --health /
blixard vm create shop --count 2 --image tiny --memory 256M --require site=home --domain www.shop.test@site=cloud
for vm in shop-1 shop-2; do blixard vm exec $vm --timeout 5m -- "echo $vm >/www/name"; done
is_served_by() { for public in 1 2; do [ "$(page=name visit www.shop.test $public)" = "$1" ] || return; done; }
for vm in shop-1 shop-2; do soon is_served_by $vm; done
begin_load www.shop.test
for vm in shop-1 shop-2; do
    blixard vm stop $vm && blixard vm start $vm
    blixard vm exec $vm --timeout 5m -- "echo $vm >/www/name"
    soon is_served_by $vm
done
end_load
blixard doctor | grep -q 'www.shop.test: its certificate expires within 10 days'
on 1 curl --silent http://192.0.2.11:8001/metrics | grep 'domain_requests_total{domain="www.shop.test"}'
blixard vm stop shop-1 shop-2
same "$(status_of www.shop.test 1)" 503

step "a gRPC stream and a guest's own TLS pass"
# The tiny guest has neither server, so it relays both ports to this shell.
"$GRPC_PYTHON" "$GRPC_PEER" serve 192.0.2.1:50051 >grpc.log 2>&1 &
openssl s_server -www -accept 192.0.2.1:4433 -cert own.pem -key own.key >tls.log 2>&1 &
for port in 50051 4433; do
    blixard vm exec files -- "setsid nc -ll -p $port -e nc 192.0.2.1 $port </dev/null >/dev/null 2>&1 &"
done
add_records grpc.example.org
blixard vm set files --domain grpc.example.org:50051/h2c@site=cloud --domain own.shop.test:4433/tls@site=cloud
soon visit own.shop.test 2 --output tls.out
grep -q s_server tls.out
answers_grpc() { [ "$("$GRPC_PYTHON" "$GRPC_PEER" call grpc.example.org roots.pem | xargs)" = 'ONE TWO OUT_OF_RANGE no more' ]; }
eventually answers_grpc

step "the upload has arrived whole"
wait $uploader
same "$(head -n 1 upload.out)" "$(md5sum <upload | xargs)"
[ "$(tail -n 1 upload.out | cut -d. -f1)" -ge 600 ]
blixard vm delete files --yes

step "the removal of a host replaces the account and the certificates"
account=$(blixard acme show default -o json | json "['account']")
before=$(serial_of wiki.example.org 1)
for number in 3 4 5; do [ "$(host_of wiki)" = $number ] || removed=$number; done
blixard vm delete shop-1 shop-2 --yes
blixard host remove "$removed" --force --yes
eventually has_other_serial wiki.example.org 1 "$before"
[ "$(blixard acme show default -o json | json "['account']")" != "$account" ]

step "no answer, export or log has a key, and a host without domains ends its proxy"
same "$(grep -c 'cannot serve its domains' node1.log)" 0
{ blixard domain list -o json; blixard acme list -o json; blixard export; blixard cluster log; blixard events; cat node*.log; } >said.out
same "$(grep -c "PRIVATE KEY\|$(sed -n 3p own.key)" said.out)" 0
blixard vm delete wiki --yes
soon has_no_proxy
