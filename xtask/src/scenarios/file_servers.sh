# A container mounts the shares of a NAS, and has a card in the LAN of that NAS. SERVERS is a folder with the unpacked
# packages of Samba and NFS-Ganesha.
: || { . prelude.sh; . nodes.sh; . images.sh; . registry.sh; } # Never runs: see .shellcheckrc.

in_lan() { nsenter --net --target "$lan" "$@"; }
on_nas() { in_lan chroot nas "$@"; }
in_app() { blixard vm exec app --timeout 5m "$1"; }
has_own_network() { [ "$(readlink "/proc/$lan/ns/net")" != "$(readlink /proc/self/ns/net)" ]; }
listens() { in_lan ss -Hltn "sport = $1" | grep -q .; }

start_lan() {
    unshare --net sleep infinity &
    lan=$!
    soon has_own_network
    ip link add br0 up type bridge
    ip address add 192.0.2.2/24 dev br0
    ip link add uplink up master br0 type veth peer name eth0 netns "$lan"
    in_lan sh -ec 'ip link set lo up; ip link set eth0 up; ip address add 192.0.2.1/24 dev eth0'
    in_lan dnsmasq --conf-file=/dev/null --pid-file= --port=0 --leasefile-ro --dhcp-range=192.0.2.100,192.0.2.100
}

start_nas() {
    cp -a "$SERVERS" nas
    mkdir -p nas/films nas/music nas/run/samba nas/var/run/ganesha nas/var/lib/samba/private nas/var/lib/nfs/ganesha
    mount --rbind /dev nas/dev && mount -t proc proc nas/proc && mount --bind nas/films nas/films
    ln -sf /proc/mounts nas/etc/mtab
    add_users nas nobody 65534
    echo film >nas/films/first && echo song >"nas/music/$(printf 'gr\303\274n')"

    printf '[music]\npath = /music\nwritable = yes\n' >nas/etc/samba/smb.conf
    printf '%s\n' "$password" "$password" | on_nas smbpasswd -s -a root
    on_nas smbd --foreground --no-process-group --debug-stdout </dev/null >samba.log 2>&1 &

    echo 'NFS_CORE_PARAM { Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Allow_Set_Io_Flusher_Fail = true; }
        NFSV4 { Graceless = true; }
        EXPORT { Export_Id = 1; Path = /films; Pseudo = /films; Access_Type = RW; Squash = None; SecType = sys; FSAL { Name = VFS; } }
        ' >nas/etc/ganesha/ganesha.conf
    on_nas ganesha.nfsd -F -L STDOUT >ganesha.log 2>&1 &
    soon listens 445
    soon listens 2049
}

# Checks that the workload reads and writes both shares. $1 is a new text.
uses_shares() {
    same "$(in_app "cat /films/first /music/gr*n; echo $1 >/films/last; echo $1 >/music/last; sync" | xargs)" 'film song'
    same "$(cat nas/films/last nas/music/last | xargs)" "$1 $1"
}

password='it'\''s $(secret)'
start_lan
start_nas
start 1
start 2 --join "$(blixard cluster token create)"
log_in
mkdir plain && echo page >plain/index.html
umoci init --layout oci
build plain plain
push oci:oci:plain "docker://$registry/plain"

step "a container in the private network mounts NFS and CIFS"
blixard vm create app --image "$registry/plain" --memory 384M --node 1 --restart never --stop-timeout 1 --add-host nas=192.0.2.1 \
    --share /films=nas:/films --share "/music=//nas/music,username=root,password=$password" -p 8080:80 -- /.blixard/bin/busybox httpd -f
uses_shares first
same "$({ blixard vm show app; blixard vm logs app; blixard events; cat node*.log; } | grep -c secret)" 0

step "it keeps both shares in a live migration"
blixard vm set app --unset node
blixard vm migrate app --to 2 -o json | grep -q '"mode": "live"'
uses_shares moved

step "with a card in the LAN, it has both addresses, its published port and its logins"
blixard net create lan --bridge br0
blixard vm stop app
blixard vm set app --net lan --net private
blixard vm start app
uses_shares in-lan
same "$(in_lan curl --silent --max-time 30 http://192.0.2.100/)" page
same "$(curl --silent --max-time 30 http://127.0.0.1:8080/)" page

step "a static address works, and a wrong password is the reason of the failure"
blixard vm stop app
blixard vm set app --ip 192.0.2.50/24 --gateway 192.0.2.1 --share /music=//nas/music,username=root,password=wrong
blixard vm start app || true
eventually sh -c '"$0" vm show app | grep -q "cannot mount //nas/music: Permission denied"' "$PROGRAM"
in_lan ip neighbour | grep -q '^192.0.2.50 '

step "a wrong path is the reason too, although the server also refuses NFS 3"
blixard vm set app --share /films=nas:/missing
blixard vm start app || true
eventually sh -c '"$0" vm show app | grep -q "cannot mount nas:/missing: No such file"' "$PROGRAM"
