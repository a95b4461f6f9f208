# Runs the health check of the image, and keeps the result in a file that the node reads through the guest agent.

report() { echo "$1" >/run/health.new && mv /run/health.new /run/health; }

# Runs the check once.
passes() {
    rm -f /run/check.pid
    timeout -s KILL "$check_timeout_s" crun --cgroup-manager=disabled exec --process /run/check.json \
        --pid-file /run/check.pid workload </dev/null >/dev/null 2>&1
    status=$?
    # A check outlives a runtime that was killed.
    [ $status != 137 ] || kill -KILL "$(cat /run/check.pid)"
    return $status
} 2>/dev/null

watch_health() {
    read -r started _ </proc/uptime
    health=starting failures=0
    while :; do
        # A workload that is ready soon does not wait for a whole interval.
        [ $health = starting ] && sleep "$check_start_interval_s" || sleep "$check_interval_s"
        if passes; then
            health=healthy failures=0
        elif [ $health = starting ]; then
            read -r now _ </proc/uptime
            [ $((${now%.*} - ${started%.*})) -lt "$check_patience_s" ] || health=unhealthy
        else
            failures=$((failures + 1))
            [ $failures -lt "$check_retries" ] || health=unhealthy
        fi
        report $health
    done
}
