# Runs as ada on the laptop. /mnt has two releases, the last release's package as old.deb, and guest.raw: a disk that
# writes GUEST-RUNS to its serial port.
set -u
settings=/etc/blixard/blixard.toml

step() {
    echo "provision: $*"
}

fail() {
    echo "provision: FAILED: $*"
    exit 1
}

must() {
    "$@" || fail "$*"
}

eventually() {
    deadline=$(($(date +%s) + 120))
    until "$@" >last 2>&1; do
        [ "$(date +%s)" -lt "$deadline" ] || fail "timed out: $*: $(cat last)"
        sleep 0.2
    done
}

# Runs blixard, which must end with the first argument, and keeps its output for `said`.
ends_with() {
    expected=$1 status=0
    shift
    blixard "$@" >output 2>&1 || status=$?
    tee -a all-output <output | sed 's/^/    /'
    [ "$status" = "$expected" ] || fail "blixard $* ended with $status"
}

said() {
    grep -q -- "$1" output || fail "no '$1' in the output"
}

on() {
    host=$1
    shift
    # shellcheck disable=SC2029 # The caller writes the command for the remote shell.
    /usr/bin/ssh "root@$host" "$@"
}

open_port() {
    on "$1" nft insert rule inet filter input udp dport 7001 accept
}

has_quorum() {
    blixard cluster status | grep "$1 voters reachable"
}

# Prints what a change of a host would alter.
fingerprint() {
    on "$1" "cat /run/blixard.pid; stat -c '%i %y' $settings \$(command -v blixard)"
}

erase() {
    on "$1" "systemctl disable --now blixard; dpkg --purge blixard >/dev/null 2>&1; rm -rf /var/lib/blixard /etc/blixard \
        /root/.local /usr/local/bin/blixard /usr/local/lib/systemd/system/blixard.service"
}

version_on() {
    on "$1" 'blixard --version' | cut -d ' ' -f 2
}

# The program comes from the tarball, and an ssh that records its arguments comes first on the PATH.
mkdir bin
tar -xzf /mnt/release/blixard-*.tar.gz --strip-components 1 -C bin
printf '#!/bin/sh\necho "$*" >>%s/ssh-arguments\nexec /usr/bin/ssh "$@"\n' "$HOME" >bin/ssh
chmod +x bin/ssh
PATH=$HOME/bin:$PATH
version=$(blixard --version | cut -d ' ' -f 2)

step "the first host gets this program, and names the port to open"
ends_with 3 host init root@host1
said 'running a tiny guest'
said 'open UDP port 7001'
open_port host1
before=$(fingerprint host1)
ends_with 0 host init root@host1
must [ "$(fingerprint host1)" = "$before" ]
eventually has_quorum '1 of 1'

step "one unfit host leaves all hosts as they are"
ends_with 4 host add root@host2 eve@host3
said 'error: eve@host3.*sudo'
ends_with 3 host add root@host2 absent@host3
said 'ssh absent@host3'
ends_with 2 host init root@host2
said 'belongs to another cluster'
must on host2 test ! -e $settings

step "a host of another cluster is refused"
ends_with 3 host init root@host3 --name other --no-test
ends_with 0 context use default
ends_with 6 host add root@host3
said 'belongs to another cluster'
erase host3

step "a host that cannot run guests gets no node"
on host3 chmod -x /usr/bin/qemu-system-x86_64
ends_with 1 host add root@host3
said 'cannot run guests'
must on host3 test ! -e /run/blixard.enabled
on host3 chmod +x /usr/bin/qemu-system-x86_64

step "a host that reaches no node names their addresses"
on host3 "nft add table inet mute; nft 'add chain inet mute out { type filter hook output priority 0; }'"
on host3 nft add rule inet mute out udp dport 7001 drop
ends_with 8 host add root@host3 --no-test
said "reach one of these addresses by UDP: $(getent hosts host1 | cut -d ' ' -f 1):7001"
on host3 'systemctl stop blixard; nft delete table inet mute'

step "a command that is killed continues, and keeps settings as Windows saves them"
open_port host2
must on host2 "mkdir /etc/blixard && printf '\357\273\277[labels]\r\nzone = \"attic\"\r\n' >$settings"
blixard host add ada@host2 >killed 2>&1 &
eventually grep installing killed
kill -KILL $!
ends_with 0 host add ada@host2 root@host3
said 'ada@host2 has joined the cluster, as host2'
said 'root@host3: this computer reaches it only through other hosts.*UDP port 7001'
must [ "$(grep -c 'ada@host2: this computer' output)" = 0 ]
eventually has_quorum '3 of 3'
must [ "$(blixard host list --label zone=attic -o name)" = host2 ]

step "a repeated command changes nothing"
open_port host3
before=$(fingerprint host2)
ends_with 0 host add ada@host2 -o json
said '"is_new": false'
must [ "$(fingerprint host2)" = "$before" ]

step "no argument, output or log has a ticket"
ticket=$(on host2 cat $settings | sed -n 's/^join = "\(.*\)"/\1/p')
must [ ${#ticket} -gt 50 ]
must [ "$(on host2 stat -c %a $settings)" = 600 ]
on host2 cat /run/sudo.log /run/blixard.log | tr -d ' \n' >logs
must grep -q 'COMMAND=' logs
if grep -l "$ticket" ssh-arguments all-output logs .config/blixard/contexts.toml; then fail "a file has the ticket"; fi

step "the installer gives a host without a package the tarball, and restarts its node"
before=$(on host2 cat /run/blixard.pid)
must on host2 sh /mnt/release/install.sh
must on host2 "test ! -e /usr/bin/blixard && systemctl is-active blixard"
must [ "$(on host2 cat /run/blixard.pid)" != "$before" ]
eventually has_quorum '3 of 3'

step "a removed host joins again once it is empty, also if its service is still enabled"
ends_with 0 host remove host3
ends_with 6 host add root@host3
said 'was removed from this cluster'
erase host3
on host3 systemctl enable blixard
ends_with 0 host add root@host3 --release /mnt/release --no-test
eventually has_quorum '3 of 3'

step "the context outlasts the first host"
on host1 systemctl stop blixard
eventually has_quorum '2 of 3'

step "a cluster of the last release, set up by hand, has a guest with HA on each host"
rm -r .config/blixard
for host in host1 host2 host3; do
    erase $host
    on "$host" dpkg --install /mnt/old.deb >/dev/null
done
on host1 systemctl enable --now blixard
for host in host2 host3; do
    on host1 blixard cluster token create 2>/dev/null | sed 's/.*/join = "&"/' | on $host "cat >>$settings"
    on $host systemctl enable --now blixard
done
on host1 blixard cluster grant "$(blixard client id 2>/dev/null)" --role admin
ends_with 0 context add old "$(on host1 blixard cluster token create 2>/dev/null)" --use
eventually has_quorum '3 of 3'
ends_with 0 image import --name guest /mnt/guest.raw
for node in 1 2 3; do
    ends_with 0 vm create web$node --image guest --memory 64M --host $node
    ends_with 0 vm set web$node --unset host --ha
    eventually sh -c "blixard vm logs web$node | grep GUEST-RUNS"
    eventually sh -c "blixard vm show web$node -o json | grep '\"is_protected\": true'"
done
old=$(version_on host1)

guests() {
    for host in host1 host2 host3; do
        on $host "pgrep -f '^[^ ]*qemu-system-x86_64 -name web'" | sed "s/^/$host /"
    done
}
guest=$(guests)
must [ "$(echo "$guest" | cut -d ' ' -f 1 | xargs)" = 'host1 host2 host3' ]

# Each write is a label of the VM.
(
    count=0
    until [ -e finished ]; do
        count=$((count + 1))
        blixard vm set web1 --label count=$count >/dev/null 2>>write-errors || echo $count >>failed-writes
        echo $count >writes
        sleep 0.5
    done
) &
writer=$!

step "an upgrade needs a login for each host, and a package for a package"
ends_with 2 cluster upgrade --apply --ssh root@host1
said 'no login is known'
ends_with 6 cluster upgrade --apply --ssh ada@host2 root@host3
said '--release'

step "without a spare voter, an upgrade needs a confirmation"
on host3 systemctl stop blixard
eventually has_quorum '2 of 3'
ends_with 2 cluster upgrade --apply --release /mnt/release
said 'writes wait.*Upgrade now'
on host3 systemctl start blixard
eventually has_quorum '3 of 3'

step "a voter that fails during an upload ends the upgrade before the restart"
cp -r /mnt/release slow
package=$(cd slow && echo ./*_amd64.deb)
rm "slow/$package"
mkfifo "slow/$package"
# The pipe opens when the upload begins, and has its content only after the failure.
# shellcheck disable=SC2094 # The link replaces the name of the pipe, which stays open.
{
    # A command that wrongly goes on to the next host must not wait at the pipe for ever.
    ln -sf "/mnt/release/$package" "slow/$package"
    on host3 systemctl stop blixard
    eventually has_quorum '2 of 3'
    cat "/mnt/release/$package" >&3
} 3>"slow/$package" &
before=$(fingerprint host1; fingerprint host2)
ends_with 6 cluster upgrade --apply --release slow
said 'has changed meanwhile.*writes wait'
must [ "$(fingerprint host1; fingerprint host2)" = "$before" ]
must on host2 'test -z "$(ls /var/cache/blixard-install)"'
on host3 systemctl start blixard
eventually has_quorum '3 of 3'

step "a changed package is refused, and restarts nothing"
cp -r /mnt/broken changed
printf x | tee -a changed/*.deb >/dev/null
before=$(fingerprint host1; fingerprint host2; fingerprint host3)
ends_with 1 cluster upgrade --apply --release changed
said 'does not match its signed checksum'
must [ "$(fingerprint host1; fingerprint host2; fingerprint host3)" = "$before" ]

step "a program that does not start is replaced by the old one"
ends_with 1 cluster upgrade --apply --release /mnt/broken
said 'the old one runs again'
said 'this program is broken'
must [ "$(grep -c 'sending' output)" = 1 ]
must [ "$(version_on host1) $(version_on host2) $(version_on host3)" = "$old $old $old" ]
eventually has_quorum '3 of 3'

step "so is a program that starts, and then ends"
has_started="blixard --version | grep -F $version && systemctl is-active blixard &&
    cmp /proc/\$(cat /run/blixard.pid)/exe /usr/bin/blixard"
(eventually on host2 "$has_started" && on host2 'kill -KILL $(cat /run/blixard.pid)') &
ends_with 1 cluster upgrade --apply --release /mnt/release
said 'ada@host2: the new program did not start, and the old one runs again'
eventually has_quorum '3 of 3'

step "all hosts are upgraded; no write fails, and the guests run on"
ends_with 0 cluster upgrade --apply --release /mnt/release
must [ "$(version_on host1) $(version_on host2) $(version_on host3)" = "$version $version $version" ]
eventually sh -c 'blixard cluster upgrade -o json | grep "\"next\": null"'
touch finished
wait $writer
[ ! -e failed-writes ] || fail "writes have failed: $(cat write-errors)"
must [ "$(cat writes)" -gt 20 ]
must [ "$(blixard vm list --label "count=$(cat writes)" -o name)" = web1 ]
must [ "$(guests)" = "$guest" ]
ends_with 0 cluster upgrade --apply
must [ "$(grep -c 'sending' output)" = 0 ]
must on host1 'test -z "$(ls /var/cache/blixard-install)"'
