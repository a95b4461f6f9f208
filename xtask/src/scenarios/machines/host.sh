# Turns new namespaces into a Debian machine with the name $0, and keeps them until standard input ends. The current
# folder has the files that mod.rs writes.
set -eu
hostname "$0"

# The machine sees the programs of this one, but all that it writes stays in memory. The size is only a limit: it gives
# the node enough capacity for the disk of a VM.
mkdir "$0"
mount -t tmpfs -o size=64g,mode=755 "$0" "$0"
cd "$0"
overlay() {
    mkdir -p "upper$1" "work$1" "$2"
    mount -t overlay -o "lowerdir=$1,upperdir=upper$1,workdir=work$1" overlay "$2"
}
overlay /etc /etc
overlay /usr /usr
overlay /var/lib/dpkg var/lib/dpkg
mkdir -p var/lib/apt/lists/partial var/cache/apt/archives/partial var/log/apt run/systemd/system run/sshd
mkdir -p home/ada/.ssh home/eve/.ssh root/.ssh mnt
mkdir -m 1777 var/tmp tmp
mount --bind ../files mnt

cp -a --no-clobber ../packages/usr/. /usr
cp -a ../packages/etc/pam.d/. /etc/pam.d
install ../systemctl /usr/bin/systemctl
printf '#!/bin/sh\ntail -n 8 /run/blixard.log\n' >/usr/bin/journalctl
# Nothing of this machine's own set-up applies, and apt has no server to ask.
rm -rf /usr/sbin/policy-rc.d /etc/apt/sources.list /etc/apt/sources.list.d/*
# Other packages would rebuild their caches at the installation, such as the index of all manual pages.
: >var/lib/dpkg/triggers/File

# The laptop's user may log in as root, as ada with sudo, and as eve without it.
{ echo "127.0.0.1 localhost laptop" && cat ../names; } >hosts
mount --bind hosts /etc/hosts
for home in root home/ada home/eve; do
    cp ../user-key.pub "$home/.ssh/authorized_keys"
done
install -m 600 ../user-key home/ada/.ssh/id_ed25519
echo "host? $(cat ../host-key.pub)" >home/ada/.ssh/known_hosts
install -m 600 ../host-key /etc/ssh/key
printf 'Defaults logfile=/run/sudo.log, !use_pty\nada ALL=(ALL) NOPASSWD: ALL\n' >/etc/sudoers
chmod 440 /etc/sudoers
for folder in var run home root mnt tmp; do
    mount --no-canonicalize --rbind "$folder" "/$folder"
done
for user in ada eve sshd; do
    id $user >/dev/null 2>&1 || useradd --home-dir /home/$user --password '*' $user
done
chown -R ada /home/ada
chown -R eve /home/eve

# The firewall admits only ssh and replies, so a node's port is open only if the test opens it.
nft -f - <<END
table inet filter {
    chain input {
        type filter hook input priority filter; policy drop;
        iifname lo accept
        ct state established,related accept
        tcp dport 22 accept
    }
}
END
/usr/sbin/sshd -f /dev/null -h /etc/ssh/key

echo ready
# As the first process of the machine, this shell collects ended processes while it waits.
cat >/dev/null
exit
