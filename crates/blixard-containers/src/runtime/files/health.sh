# Runs the health check of the workload, and keeps the result in a file that the node reads through the guest agent.

report() { echo "$1" >/run/health.new && mv /run/health.new /run/health; }

# Lets the times that the VM has chosen replace those of the image. An image without a check has those of Docker.
choose_check() {
    start_period_s=$((${check_patience_s:-90} - ${check_retries:-3} * ${check_interval_s:-30}))
    check_interval_s=${chosen_interval_s:-${check_interval_s:-30}}
    check_start_interval_s=${chosen_start_interval_s:-${check_start_interval_s:-5}}
    [ "$check_start_interval_s" -le "$check_interval_s" ] || check_start_interval_s=$check_interval_s
    check_timeout_s=${chosen_timeout_s:-${check_timeout_s:-30}}
    check_retries=${chosen_retries:-${check_retries:-3}}
    check_patience_s=$((${chosen_start_period_s:-$start_period_s} + check_retries * check_interval_s))
}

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
