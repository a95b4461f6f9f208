# Configures the network cards, and writes the names that the workload resolves.

# Prints the name of the card that has this MAC address.
card_of() {
    for card in /sys/class/net/*; do
        [ "$(cat "$card/address")" != "$1" ] || echo "${card##*/}"
    done
}

# Takes the name of a card, the metric of its routes, and optionally a static address with its gateway.
start_card() {
    ip link set "$1" up
    if [ -n "$3" ]; then
        ip address add "$3" dev "$1"
        [ -z "$4" ] || ip route add default via "$4" dev "$1" metric "$2" onlink
        return
    fi
    # Without an answer, the client keeps trying in the background, and the workload starts.
    route_metric=$2 udhcpc -i "$1" -b -t 30 -T 1 -O staticroutes -x "hostname:$name" -s /usr/libexec/dhcp \
        >>/run/dhcp.log 2>&1
}

start_network() {
    mkdir /run/resolvers
    : >/run/resolv.conf
    ip link set lo up

    # A host of release 0.4.0 lists no cards.
    [ -n "$cards" ] || [ ! -e /sys/class/net/eth0 ] || cards="$(cat /sys/class/net/eth0/address) 100"
    while read -r mac metric static gateway; do
        [ -n "$mac" ] || continue
        card=$(card_of "$mac")
        if [ -z "$card" ]; then
            echo "blixard-init: the card $mac stays off, because a container has only the driver for virtio"
            continue
        fi
        first_card=${first_card:-$card}
        start_card "$card" "$metric" "$static" "$gateway" &
    done <<END
$cards
END
    wait

    write_names
}

write_names() {
    name=${chosen_name:-$name}
    echo "$name" >/run/hostname
    echo "$name" >/proc/sys/kernel/hostname

    [ -z "$first_card" ] || address=$(ip -4 -o address show dev "$first_card" | sed -n 's/.* inet \([0-9.]*\).*/\1/p')
    printf '127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n%s%s %s\n' \
        "$added_hosts" "${address:-127.0.1.1}" "$name" >/run/hosts
}
