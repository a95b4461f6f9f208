# Signs a user in at Debian's Glewlwyd, which has its own code for all of OpenID Connect.
: || { . prelude.sh; . nodes.sh; . browser.sh; } # Never runs: see .shellcheckrc.

api=https://localhost:4593/api
issuer=$api/oidc
secret=$(openssl rand -hex 16)
echo "$secret" >client-secret
as() { user=$1 && shift && BLIXARD_STATE_DIR="$PWD/$user" BLIXARD_NODE_ADDR=127.0.0.1:7001 "$PROGRAM" "$@"; }
redirect_of() { browse -w '%{redirect_url}' "$@"; }
# Begins a session at the provider in a new browser. A new database has the password of its manual for admin.
open_account() { rm -f cookies && browse --fail --json "{\"username\": \"$1\", \"password\": \"password\"}" "$api/auth/"; }
consent() { browse --fail -X PUT --json '{"scope": "openid"}' "$api/auth/grant/$1"; }
provider_answers() { browse --fail https://localhost:4593/config 2>/dev/null; }
as_json_text() { awk '{ printf "%s\\n", $0 }' "$1"; }
add_client() {
    browse --fail --json "{\"client_id\": \"$1\", \"enabled\": true, \"confidential\": true, \"client_secret\": \"$secret\",
        \"redirect_uri\": [\"$dashboard/login/callback\"], \"authorization_type\": [\"code\", \"device_authorization\"],
        \"token_endpoint_auth_method\": [\"$2\"], \"scope\": []}" "$api/client/"
}
# Runs `blixard login` with the key of a name, and confirms its code as ada.
log_in() {
    : >login.log
    as "$1" login >login.log 2>&1 &
    login=$!
    soon grep -q . login.log
    has 'confirm the code' login.log
    open_account ada
    consent "$2"
    browse "$(grep -o 'https://[^ ]*' login.log)&g_continue"
    wait $login && ended=0 || ended=$?
    cat login.log >&2
    return "$ended"
}

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost \
    -addext subjectAltName=DNS:localhost -keyout provider.key -out provider.pem 2>/dev/null
openssl genrsa -out signing.key 2048
openssl rsa -in signing.key -pubout -out signing.pem 2>/dev/null
sqlite3 glewlwyd.db </usr/share/dbconfig-common/data/glewlwyd/install/sqlite3
cat >glewlwyd.conf <<END
port = 4593
bind_address = "127.0.0.1"
external_url = "https://localhost:4593"
login_url = "login.html"
api_prefix = "api"
log_mode = "console"
log_level = "DEBUG"
cookie_secure = 1
admin_scope = "g_admin"
profile_scope = "g_profile"
user_module_path = "/usr/lib/glewlwyd/user"
user_middleware_module_path = "$PWD/settings"
client_module_path = "/usr/lib/glewlwyd/client"
user_auth_scheme_module_path = "/usr/lib/glewlwyd/scheme"
plugin_module_path = "/usr/lib/glewlwyd/plugin"
use_secure_connection = true
secure_connection_key_file = "$PWD/provider.key"
secure_connection_pem_file = "$PWD/provider.pem"
hash_algorithm = "SHA512"
database = { type = "sqlite3"; path = "$PWD/glewlwyd.db"; };
END
glewlwyd --config-file glewlwyd.conf >glewlwyd.log 2>&1 &
soon provider_answers

open_account admin
browse --fail --json @- "$api/mod/plugin/" <<END
{ "module": "oidc", "name": "oidc", "display_name": "OpenID Connect", "parameters": {
  "iss": "$issuer", "jwt-type": "rsa", "jwt-key-size": "256",
  "key": "$(as_json_text signing.key)", "cert": "$(as_json_text signing.pem)", "jwks-show": true,
  "access-token-duration": 600, "refresh-token-duration": 600, "code-duration": 600,
  "auth-type-code-enabled": true, "auth-type-device-enabled": true, "device-authorization-interval": 1,
  "pkce-allowed": true, "pkce-required": true, "allowed-scope": ["openid"],
  "name-claim": "mandatory", "email-claim": "mandatory" } }
END
browse --fail --json '{"username": "ada", "name": "Ada", "email": "Ada@example.org", "password": "password",
    "enabled": true, "scope": ["openid"]}' "$api/user/"
add_client header client_secret_basic
add_client form client_secret_post

export BLIXARD_HYPERVISOR=fake
start_with_dashboard
soon blixard project create shop
blixard sso set $issuer --client-id header --secret-file client-secret --ca-file provider.pem
blixard sso allow 'email=*@example.org' --role operator --project shop

for client in header form; do
    step "both flows work for a client that sends its secret in the $client"
    blixard sso set $issuer --client-id $client --secret-file client-secret --ca-file provider.pem
    log_in $client $client
    has 'operator in shop' login.log
    as $client volume create $client --size 1M

    link=$(redirect_of "$(redirect_of "$(redirect_of "$dashboard/login")&g_continue")")
    same "${link%%=*}" "$dashboard/#token"
    open_session "$link"
    same "$(session_status /v1/volumes)" 200
    has "\"$client.shop\"" page
done

step "the role ends when the address leaves the domain"
open_account admin
browse --fail -X PUT --json '{"name": "Ada", "email": "ada@example.net", "enabled": true, "scope": ["openid"]}' "$api/user/ada"
fails 4 'no rule gives' log_in form form
fails 4 'blixard login' as header vm list
