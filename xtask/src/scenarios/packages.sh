# Systems that the distribution ships as packages, unchanged.
: || { . prelude.sh; . servers.sh; } # Never runs: see .shellcheckrc.

start_node --data-dir data
prints() { blixard vm logs "$1" | grep -aq "$2"; }

# Prints the text on the screen of a VM, from the memory of its video card.
screen_text() (
    cd data/vms/"$(blixard vm status "$1" | sed -n 's/^id  *//p')"
    python3 - <<'END'
import json, socket
monitor = socket.socket(socket.AF_UNIX)
monitor.connect("monitor.sock")
read = {"execute": "human-monitor-command", "arguments": {"command-line": "xp /2000hx 0xb8000"}}
monitor.sendall(b'{"execute": "qmp_capabilities"}' + json.dumps(read).encode())
dump = next(filter(None, (json.loads(line).get("return") for line in monitor.makefile())))
print("".join(chr(int(cell, 16) & 127) for cell in dump.split() if cell.startswith("0x")))
END
)

boot_cd() { blixard vm create "$1" --cdrom "$PACKAGES/usr/lib/$2" --disk 64M; }

step "GRUB's rescue CD shows its menu"
boot_cd grub grub-rescue/grub-rescue-cdrom.iso
eventually prints grub 'The highlighted entry will be executed'
blixard vm delete grub

step "iPXE gets an address"
boot_cd ipxe ipxe/ipxe.iso
eventually prints ipxe '/255.255.0.0 gw 10.'
blixard vm delete ipxe

step "Memtest86+ tests the memory"
boot_cd memtest memtest86+/memtest86+x64.iso
is_testing() { screen_text memtest | grep -aq 'Memtest86+ v.*Status: Testing'; }
eventually is_testing
blixard vm delete memtest

step "the Debian installer asks its first question"
installer=$(echo "$PACKAGES"/usr/lib/debian-installer/images/*/amd64/text/debian-installer/amd64)
blixard image import --name installer --kernel "$installer/linux" --initrd "$installer/initrd.gz"
blixard vm create installer --image installer --memory 2G
eventually prints installer 'Select a language'
