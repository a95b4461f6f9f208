# Lets keys expire while they are in use. The guest runs on node 1, through which all commands go.
: || { . prelude.sh; . nodes.sh; . browser.sh; } # Never runs: see .shellcheckrc.

now() { date +%s; }
# Runs a command in the background, with input that stays open. NAME.end gets its exit code and the time of its end.
begin() {
    name=$1 && shift
    rm -f "$name.end" && : >"$name.log"
    { "$@" <>keyboard >"$name.log" 2>&1 && echo "0 $(now)" >"$name.end" || echo "$? $(now)" >"$name.end"; } &
}
shows() { [ ! -e "$1.end" ] || { cat "$1.log" >&2 && exit 1; }; grep -q "$2" "$1.log"; }
as_job() { BLIXARD_KEY=$word "$PROGRAM" "$@"; }
has_device() { ip link | grep -q blixard; }
prints_on_console() { blixard vm exec web.shop 'echo on-the-console >/dev/console' </dev/null && shows console on-the-console; }

# Creates a key with the flags, and opens one stream of each kind with it.
open_streams() {
    word=$(blixard client create job --role operator --ttl 1h "$@")
    job=$(as_job client id -o name)
    begin events as_job events -f
    begin console as_job vm console web.shop
    begin shell as_job vm exec web.shop 'echo started; sleep 3600'
    begin connect as_job net connect
    open_session "$(as_job ui --host 1 --no-open | grep -o 'https://[^ ]*')"
    begin page curl --silent --insecure --no-buffer --include --cookie cookies -H "x-blixard-csrf: $csrf" "$dashboard/v1/events/watch"
    soon shows events web.shop
    soon prints_on_console
    soon shows shell started
    soon shows connect 'in the private network'
    soon shows page '200 OK'
    has_device
}
# Lets the role of the key end in some seconds, between the times `earliest` and `latest`.
expire_in() {
    seconds=$1 && shift
    earliest=$(($(now) + seconds))
    blixard client grant "$job" --role operator --ttl "${seconds}s" "$@"
    latest=$(($(now) + seconds + 1))
}
streams_end_in_time() {
    for name in events console shell connect page; do
        soon test -s $name.end
        read -r code at <$name.end
        echo "$name: exit code $code after $((at - earliest)) s: $(grep ^error $name.log)"
        # A command first tries the other nodes, which may be down.
        same "$((at >= earliest && at <= latest + 30))" 1
        [ $name = page ] || [ "$code" != 0 ]
    done
    # A leader may have removed the key before the command asks for the reason.
    for name in events console connect; do has 'has expired\|not known' $name.log; done
    session_has_ended
    same "$(exit_code has_device)" 1
    same "$(exit_code as_job vm list)" 4
}
has_three_voters() { blixard cluster status | grep -q '3 of 3 voters reachable'; }

mkfifo keyboard
# `net connect` must not reach the resolver of this machine.
mount -t tmpfs none /run
start_with_dashboard
start 2 --peers 127.0.0.1:7001
start 3 --peers 127.0.0.1:7001
soon has_three_voters
soon blixard project create shop
blixard image import --name tiny --kernel "$KERNEL" --initrd "$INITRD" --cmdline 'quiet mitigations=off'
blixard run tiny --name web --project shop --memory 256M --node 1 --timeout 10m -- true

step "the streams of a project's key end with its role, and the leader removes the key"
open_streams --project shop
expire_in 5 --project shop
streams_end_in_time
is_removed() { blixard client list -o name >clients && ! grep -q "$job" clients; }
soon is_removed

step "a job leaves the ssh keys of other clients in its home as they are"
word=$(blixard client create job --role operator --project shop --ttl 1h)
blixard vm exec web.shop true </dev/null
sha256sum .local/state/blixard/ssh/*/key >keys
as_job vm exec web.shop true </dev/null
sha256sum --check --quiet keys

step "an ssh certificate ends with the role"
job=$(as_job client id -o name)
expire_in 40 --project shop
BLIXARD_STATE_DIR="$PWD/job" as_job vm exec web true </dev/null
certificate=$(echo job/ssh/*/*-cert.pub)
end=$(date -d "$(ssh-keygen -L -f "$certificate" | sed -n 's/.*Valid: .* \([^ ]*\)$/\1/p')" +%s)
same "$((end >= earliest && end <= latest))" 1
# The admin's tunnel stays open, so only the guest can refuse the certificate.
begin forward blixard vm forward web.shop 2222:22
soon shows forward 2222
use_certificate() {
    ssh -n -F none -p 2222 -i "${certificate%/*}/key" -o "CertificateFile=$certificate" -o BatchMode=yes \
        -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null root@127.0.0.1 true 2>ssh.log
}
use_certificate
is_denied() { ! use_certificate && grep -q 'Permission denied' ssh.log; }
soon is_denied

step "streams also end on a node without a leader"
open_streams
begin lasting blixard vm console web.shop
expire_in 20
kill_node 2 && kill_node 3
same "$(($(now) < earliest))" 1
streams_end_in_time
same "$(exit_code blixard project create lab)" 7
[ ! -e lasting.end ]
