# Removes the obstacles to a first login. cloud-init runs this at each boot, before sshd starts. It acts only at the
# first boot, so that later choices of the guest's owner stay.
marker=/var/lib/cloud/instance/blixard-login-allowed
[ ! -e $marker ] || exit 0

uses_pam() {
    { [ -e /etc/pam.d/sshd ] || [ -e /usr/lib/pam.d/sshd ]; } &&
        grep -Eiqs '^UsePAM +yes' /etc/ssh/sshd_config /etc/ssh/sshd_config.d/*.conf /usr/etc/ssh/sshd_config
}
# An sshd without PAM, such as Alpine's, refuses every login to an account whose password field begins with "!". A "*"
# allows no password either. A field with a "$" holds a password that its owner has locked.
if ! uses_pam && grep -q '^root:![^:$]*:' /etc/shadow; then
    sed -i 's/^root:[^:]*:/root:*:/' /etc/shadow
fi

# Arch starts sshd only after a time server has answered, which a firewall may prevent. The guest's clock is already
# that of its host.
if [ -L /etc/systemd/system/sysinit.target.wants/systemd-time-wait-sync.service ]; then
    mkdir -p /run/systemd/timesync && touch /run/systemd/timesync/synchronized
fi
touch $marker
