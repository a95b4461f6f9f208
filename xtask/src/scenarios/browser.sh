# Functions for the scenarios with several users. Node 1 serves the dashboard, and curl is the browser.
dashboard=https://localhost:8443
start_with_dashboard() { BLIXARD_UI_LISTEN=127.0.0.1:8443 BLIXARD_UI_URL=$dashboard start 1; }
has() { grep -q -- "$1" "$2" || { echo "expected \"$1\" in:" >&2 && cat "$2" >&2 && exit 1; }; }
# Checks the exit code of a command, and a text in its error.
fails() {
    code=$1 text=$2 && shift 2
    actual=$(exit_code "$@" 2>refusal)
    has "$text" refusal
    same "$actual" "$code"
}
# Runs a command with a word from `client create`, and without a folder of its own.
with_key() { key=$1 && shift && env -i PATH="$PATH" BLIXARD_KEY="$key" "$PROGRAM" "$@"; }

# Sends a request with the cookies of the browser. The node has made the dashboard's certificate itself.
browse() { curl --silent --show-error --insecure --max-time 60 --cookie cookies --cookie-jar cookies --output page "$@"; }
# Exchanges a link of the dashboard for a session, as the page does.
open_session() {
    browse --fail -X POST -H "origin: $dashboard" -H "x-blixard-token: ${1##*#token=}" "$dashboard/session"
    csrf=$(sed 's/.*"csrf":"\([^"]*\)".*/\1/' page)
}
session_status() { browse -H "x-blixard-csrf: $csrf" -w '%{http_code}' "$dashboard$1"; }
session_has_ended() { [ "$(session_status /session)" = 401 ]; }

