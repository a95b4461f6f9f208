# The first commands of the README, and the traits of other publishers' images.
: || { . prelude.sh; . servers.sh; } # Never runs: see .shellcheckrc.

start_node
has_address() { blixard vm list | grep "^$1 .* $(blixard vm status "$1" | sed -n 's/^network *\([0-9.]*\),.*/\1/p')[ ,]"; }
in_guest() { blixard vm exec --timeout 10m "$1" -- sh -euc "$2"; }

step "run downloads Debian and ends in a shell, in which apt works at once, and all the time while the agent is installed"
blixard run debian >shell.out <<'END'
set -e
test ! -e /usr/sbin/qemu-ga
apt-get -q update </dev/null
apt-get -qy install hello </dev/null
until test -e /usr/sbin/qemu-ga; do apt-get -q update </dev/null; apt-get -qy install hello </dev/null; done
hello
END
same "$(tail -n 1 shell.out)" 'Hello, world!'
eventually has_address debian
for text in SeaBIOS 'GRUB loading' "Booting \`Debian GNU/Linux'" 'Linux version'; do
    blixard vm logs debian | grep -aqF "$text"
done
in_guest debian 'test ! -e /sys/firmware/efi && test "$(df --output=size -BG / | tr -cd 0-9)" -ge 8'
has_cleaned_up() { in_guest debian 'test -z "$(dpkg --audit)" && ! grep -qr Lock /etc/apt'; }
eventually has_cleaned_up

step "the web server of the README serves a copied file"
echo 'A page' >README.md
blixard vm cp README.md debian:/srv
blixard vm exec debian -- systemd-run python3 -m http.server -d /srv 80
"$PROGRAM" vm forward debian 8080:80 2>forward.log &
forward=$!
is_served() { bash -c "exec 3<>/dev/tcp/127.0.0.1/8080; printf 'GET /README.md HTTP/1.0\r\n\r\n' >&3; cat <&3" | grep -q 'A page'; }
eventually is_served
kill "$forward"

step "a guest that suspends itself is woken"
in_guest debian 'test "$(cat /sys/power/mem_sleep)" = "s2idle [deep]" && systemd-run --quiet sh -c "echo mem >/sys/power/state"'
has_resumed() { in_guest debian 'dmesg | grep -q "PM: suspend exit"'; }
eventually has_resumed

step "a panic restarts the guest, and the missing agent is installed again"
in_guest debian 'dpkg --purge qemu-guest-agent && sync && systemd-run --quiet --on-active=1 sh -c "echo c >/proc/sysrq-trigger"'
has_restarted() { blixard vm status debian | grep "^last exit .*kernel panicked: sysrq triggered crash"; }
eventually has_restarted
eventually has_address debian
first_uuid=$(in_guest debian 'cat /sys/class/dmi/id/product_uuid')
blixard vm delete debian

step "the image boots by UEFI; root logs in with Alpine's locked account and sshd, and with Arch's wait for a time server"
# These commands run before those of Blixard, at each boot. An image locks root only once.
cat >traits.yaml <<'END'
#cloud-config
bootcmd:
- cloud-init-per once lock-root usermod --password '!*' root
- sed -i 's/^UsePAM yes/UsePAM no/' /etc/ssh/sshd_config
- mkdir -p /etc/systemd/system/ssh.service.d
- printf '[Unit]\nAfter=time-sync.target\n' >/etc/systemd/system/ssh.service.d/time.conf
- systemctl enable systemd-time-wait-sync
- systemctl start --no-block systemd-time-wait-sync time-sync.target
END
uuid=$(blixard run debian --firmware uefi --user-data traits.yaml --timeout 10m -- cat /sys/class/dmi/id/product_uuid)
[ -n "$uuid" ] && [ "$uuid" != "$first_uuid" ]
in_guest debian 'test -e /sys/firmware/efi && sshd -T | grep -x "usepam no" && grep "^root:[*]:" /etc/shadow'
blixard vm logs debian | grep -aq 'BdsDxe: starting Boot'

step "the guest boots by UEFI from its replica, with its variables"
start_node --id 2 --bind 127.0.0.1:7002 --data-dir node-2 --peers 127.0.0.1:7001
variable=/sys/firmware/efi/efivars/Note-12345678-1234-1234-1234-123456789abc
in_guest debian "printf '\\007\\000\\000\\000kept' >$variable"
blixard vm set debian --replicas 1
blixard vm stop debian --timeout 2m
is_copied() { blixard vm status debian | grep -q 'in sync, has all data'; }
eventually is_copied
blixard vm failover debian --yes
blixard vm start debian
same "$(in_guest debian "tail -c 4 $variable") $(in_guest debian 'cat /sys/class/dmi/id/product_uuid')" "kept $uuid"

