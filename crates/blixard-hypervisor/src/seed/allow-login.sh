# Removes the obstacles to a login. cloud-init runs this at each boot, before sshd starts. It acts only on what the
# first boot finds, so that later choices of the guest's owner stay.
marker=/var/lib/cloud/instance/blixard-login-allowed

# Arch starts sshd only after a time server has answered, which a firewall may prevent. The guest's clock is already
# that of its host.
ends_wait=/var/lib/cloud/instance/blixard-ends-time-wait
if [ ! -e $marker ] && [ -L /etc/systemd/system/sysinit.target.wants/systemd-time-wait-sync.service ]; then
    touch $ends_wait
fi
if [ -e $ends_wait ]; then
    mkdir -p /run/systemd/timesync && touch /run/systemd/timesync/synchronized
fi
[ ! -e $marker ] || exit 0

# A clone, or an image that was made from a VM, has the authority and the machine id of its original. cloud-init adds
# the authority of this VM later in this boot.
keys=/root/.ssh/authorized_keys
authority='^cert-authority,from="10.0.2.2" '
if [ ! -e /var/lib/cloud/instance/sem/config_write_files ] && grep -qs "$authority" $keys; then
    sed -i "/$authority/d" $keys
    if [ -s /etc/machine-id ]; then
        tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
        [ -L /var/lib/dbus/machine-id ] || rm -f /var/lib/dbus/machine-id
        # The journal has a folder for each machine id.
        systemctl --no-block try-restart systemd-journald 2>/dev/null
    fi
fi

uses_pam() {
    { [ -e /etc/pam.d/sshd ] || [ -e /usr/lib/pam.d/sshd ]; } &&
        grep -Eiqs '^UsePAM +yes' /etc/ssh/sshd_config /etc/ssh/sshd_config.d/*.conf /usr/etc/ssh/sshd_config
}
# An sshd without PAM, such as Alpine's, refuses every login to an account whose password field begins with "!". A "*"
# allows no password either. A field with a "$" holds a password that its owner has locked.
if ! uses_pam && grep -q '^root:![^:$]*:' /etc/shadow; then
    sed -i 's/^root:[^:]*:/root:*:/' /etc/shadow
fi
touch $marker
