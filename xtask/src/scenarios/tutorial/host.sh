# Turns new namespaces into an empty Debian host with the name $0, and keeps them until standard input ends. The current
# folder has the package, the tiny guest and the substitute for systemctl.
hostname "$0"

# The host sees this machine's programs, but all that it writes stays in memory. The size is only a limit: it gives the
# node enough capacity for the disk of a VM.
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
mkdir -p var/lib/apt/lists/partial var/cache/apt/archives/partial var/log/apt run home root mnt
mkdir -m 1777 var/tmp tmp

cp ../*.deb root
install -m 644 ../vmlinuz ../initrd-login.gz mnt
install -D ../systemctl /usr/local/sbin/systemctl
for folder in var run home root mnt tmp; do
    mount --no-canonicalize --rbind "$folder" "/$folder"
done

# Other packages would rebuild their caches at the installation, such as the index of all manual pages.
: >/var/lib/dpkg/triggers/File
id ada >/dev/null 2>&1 || useradd --home-dir /home/ada ada
install -d -o ada /home/ada

# The firewall admits only replies, so a port is open only if the tutorial opens it.
nft -f - <<END
table inet filter {
    chain input {
        type filter hook input priority filter; policy drop;
        iifname lo accept
        ct state established,related accept
    }
}
END

echo ready
# As the first process of the host, this shell collects ended processes while it waits.
cat >/dev/null
exit
