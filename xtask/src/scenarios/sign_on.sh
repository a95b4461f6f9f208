# Signs users and CI jobs in. NODE_JS runs PROVIDER, whose head describes its files.
: || { . prelude.sh; . nodes.sh; . browser.sh; } # Never runs: see .shellcheckrc.

issuer=https://localhost:9000
provider_answers() { kill -0 "$provider" || exit 1; browse --fail "$issuer/jwks" 2>/dev/null; }
start_provider() {
    # shellcheck disable=SC2153 # sign_on.rs sets PROVIDER.
    "$NODE_JS" "$PROVIDER" "$@" >>provider.log 2>&1 &
    provider=$!
    soon provider_answers
}
stop_provider() { kill "$provider" && { wait "$provider" || true; } 2>/dev/null; }
# Runs a command with the key of a user, through node 2.
as() { user=$1 && shift && BLIXARD_STATE_DIR="$PWD/$user" BLIXARD_NODE_ADDR=127.0.0.1:7002 "$PROGRAM" "$@"; }
is_refused() { [ "$(exit_code as "$1" vm list 2>/dev/null)" = 4 ]; }
grants_of() { blixard client show "$1" -o json | sed -n '/"grants"/,/]/p'; }

input() { sed -n "s/.*name=\"$1\" value=\"\([^\"]*\)\".*/\1/p" page; }
form_url() { sed -n 's/.*<form .*action="\([^"]*\)".*/\1/p' page | head -n 1; }
redirect_of() { browse -w '%{redirect_url}' "$@"; }
# Logs in at the provider and consents. Prints the URL to which the provider then sends the browser.
fill_in_forms() {
    browse --fail --location -d prompt=login -d "login=$1" -d password=any "$(form_url)"
    redirect_of "$(redirect_of -d prompt=consent "$(form_url)")"
}
# Runs `blixard login` with the key of a user, and confirms its code as an account of the provider.
log_in() {
    rm -f cookies && : >login.log
    as "$1" login >login.log 2>&1 &
    login=$!
    soon grep -q . login.log
    has 'confirm the code' login.log
    browse --fail "$(grep -o 'https://[^ ]*' login.log)"
    browse --fail --location -d "xsrf=$(input xsrf)" -d "user_code=$(input user_code)" -d confirm=yes "$issuer/device"
    fill_in_forms "$2" >/dev/null
    wait $login && ended=0 || ended=$?
    cat login.log >&2
    return "$ended"
}
# Begins the dashboard's login in a new browser, and prints the URL of its callback. A script of sed edits the request.
callback_for() {
    rm -f cookies
    browse --fail --location "$(redirect_of "$dashboard/login" | sed "${2:-}")"
    fill_in_forms "$1"
}
callback_fails() { same "$(browse -w '%{http_code}' "$2")" 403 && has "$1" page; }
both_flows_work() {
    log_in "$1" ada
    has '^signed in as ada: operator in shop for 1[12]' login.log
    as "$1" volume create "$1" --size 1M
    same "$(as "$1" vm list -o name)" web.shop
    fails 4 admin as "$1" sso list

    link=$(redirect_of "$(callback_for ada)")
    same "${link%%=*}" "$dashboard/#token"
    echo "${link#*=}" >>secrets
    open_session "$link"
    same "$(session_status /v1/vms)" 200
    has '"web.shop"' page
    same "$(grep -c payroll page)" 0
}

# Sends a command of WebDriver to Chromium, and prints the answer.
drive() { curl --silent --show-error --max-time 120 --json "$2" "http://127.0.0.1:9515/session$1"; }
start_chromium() {
    chromedriver --port=9515 >chromedriver.log 2>&1 &
    soon grep -q 'started successfully' chromedriver.log
    flags='["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-proxy-server"]'
    wishes="{\"acceptInsecureCerts\": true, \"goog:chromeOptions\": {\"args\": $flags}}"
    tab=/$(drive "" "{\"capabilities\": {\"alwaysMatch\": $wishes}}" | sed 's/.*"sessionId":"\([^"]*\)".*/\1/')
}
# Sends a command to the element that a selector finds. Fails while the page has no such element.
at_element() {
    found=$(drive "$tab/element" "{\"using\": \"css selector\", \"value\": \"$1\"}")
    element=$(echo "$found" | sed -n 's/.*"element-[^"]*":"\([^"]*\)".*/\1/p')
    [ -n "$element" ] && [ "$(drive "$tab/element/$element/$2" "$3")" = '{"value":null}' ]
}
click() { soon at_element "$1" click '{}'; }
type_into() { soon at_element "$1" value "{\"text\": \"$2\"}"; }
page_shows() { drive "$tab/execute/sync" '{"script": "return document.body.innerText", "args": []}' | grep -q "$1"; }

ci_token() { curl --silent --fail --cacert provider.pem --output token "$issuer/ci-token?audience=$1"; }

# OpenSSL marks a self-signed certificate as an authority.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost \
    -addext subjectAltName=DNS:localhost -keyout provider.key -out provider.pem 2>/dev/null
echo "$(openssl rand -hex 16)+/:%" | tee secrets >client-secret
echo '{}' >changes.json
: >traits
start_provider RS256 token

export BLIXARD_HYPERVISOR=fake
start_logging() { BLIXARD_LOG=info,blixard=debug "$@"; }
start_logging start_with_dashboard
start_logging start 2 --peers 127.0.0.1:7001
{ head -c 510 /dev/zero && printf '\125\252'; } >disk.raw
blixard image import --name disk disk.raw
soon blixard project create shop
blixard vm create web --image disk --memory 64M --project shop --no-start
blixard vm create payroll --image disk --memory 64M --no-start

step "mistakes in the setup get a clear error"
fails 6 'sso set' as ada login
fails 6 'https://' blixard sso set http://localhost.invalid --client-id blixard
fails 3 'next: .*--ca-file' blixard sso set $issuer --client-id blixard
fails 6 'check the URL' blixard sso set $issuer/realm --client-id blixard --ca-file provider.pem
fails 6 'name a claim' blixard sso allow "iss=$issuer" --role viewer --issuer $issuer
echo wrong | blixard sso set $issuer --client-id blixard --secret-file - --ca-file provider.pem
fails 4 invalid_client as ada login

step "both flows work with groups in the ID token"
blixard sso set $issuer/ --client-id blixard --secret-file client-secret --ca-file provider.pem
rule=$(blixard sso allow groups=shop --role operator --project shop -o name)
is_refused ada
both_flows_work ada
blixard sso show -o json >shown
same "$(redirect_of https://127.0.0.1:8443/login)" "$dashboard/login?redirected"

step "a colleague needs only a browser"
start_chromium
drive "$tab/url" "{\"url\": \"$dashboard\"}" >/dev/null
click a.sign-in
type_into '[name=login]' ada
type_into '[name=password]' any
click '[type=submit]'
click '[value=consent] ~ [type=submit]'
soon page_shows 'operator in shop'
click "a[href='#/vms']"
soon page_shows web.shop
same "$(exit_code page_shows payroll)" 1
curl --silent --fail --output /dev/null -X DELETE "http://127.0.0.1:9515/session$tab"

step "a user without a rule gets nothing"
blixard client list -o name >clients
fails 4 'no rule gives bob a role' log_in bob bob
callback_fails 'no rule gives bob a role' "$(callback_for bob)"
is_refused bob
blixard client list -o name | cmp clients -

step "a wrong state or nonce fails, and a callback works once"
callback_fails 'state belongs to another login' "$(callback_for ada 's/state=/&x/')"
callback_fails 'nonce belongs to another login' "$(callback_for ada 's/nonce=/&x/')"
callback=$(callback_for ada)
mv cookies own-cookies
callback_fails 'has not begun it' "$callback"
cp own-cookies cookies
same "$(browse -w '%{http_code}' "$callback")" 303
cp own-cookies cookies
callback_fails invalid_grant "$callback"

step "a CI job signs in with a token for this cluster"
audience=$(sed -n 's/.*"audience": "\([^"]*\)".*/\1/p' shown)
ci_token "$audience"
fails 4 "no rule names.* $issuer" as job login --token-file token
blixard sso allow repository=acme/shop --role operator --project shop --issuer $issuer
as job login --token-file token >login.log
has '^signed in as job: operator in shop' login.log
same "$(as job vm list -o name)" web.shop

step "a token with one wrong value fails for that reason"
token_fails() {
    echo "$1" >changes.json
    callback_fails "$2" "$(callback_for ada)"
    ci_token "$audience"
    fails 4 "${3:-$2}" as other login --token-file token
}
token_fails '{"iss": "https://localhost:9001"}' 'its issuer is https://localhost:9001' 'no rule names'
token_fails '{"aud": "another"}' 'its audience must be'
token_fails '{"alg": "none"}' 'its algorithm is none'
token_fails '{"exp": 1000000000}' 'it has expired'
fails 4 'it has expired' log_in other ada
echo '{"repository": "acme/lab"}' >changes.json
ci_token "$audience"
fails 4 'no rule gives job a role' as other login --token-file token
echo '{}' >changes.json
fails 4 'no ID token' as other login --token-file client-secret
is_refused other

step "roles hold while the provider is down"
ci_token "$audience"
open_session "$(redirect_of "$(callback_for ada)")"
stop_provider
fails 3 'identity provider is unreachable' as other login
as ada volume delete ada --yes
same "$(as job vm list -o name)" web.shop
same "$(session_status /v1/vms)" 200

step "a new signing key replaces the old one"
start_provider RS256 token
fails 4 'no key of its issuer has signed it' as other login --token-file token
ci_token "$audience"
as job login --token-file - <token

step "both flows work with groups only in userinfo, a public client and ES256"
stop_provider
start_provider ES256 userinfo
blixard sso set $issuer --client-id public --ca-file provider.pem
both_flows_work laptop

step "a failure of userinfo is named, and lowers no role"
echo userinfo-down >traits
fails 3 'userinfo' log_in laptop ada
same "$(as laptop vm list -o name)" web.shop

step "a login works with PKCE in the device flow, with a secret only in the form, and with a second client"
echo pkce >traits
log_in laptop ada
echo form-only >traits
blixard sso set $issuer --client-id form --secret-file client-secret --ca-file provider.pem
both_flows_work form
: >traits
blixard sso set $issuer --client-id web --secret-file client-secret --ca-file provider.pem
fails 4 'next:.*--device-client-id' as other login
blixard sso set $issuer --client-id web --secret-file client-secret --device-client-id public --ca-file provider.pem
both_flows_work second

step "each reason for a missing role is named, and addresses match by their domain"
by_address=$(blixard sso allow 'email=*@example.org' --role viewer -o name)
echo '{"email": "Carl@Example.org", "email_verified": false}' >changes.json
fails 4 'has not verified the address' log_in carl carl
echo '{"_claim_names": {"groups": "src1"}}' >changes.json
fails 4 'has left out the groups' log_in carl carl
echo '{"email": "Carl@Example.org", "email_verified": true}' >changes.json
log_in carl carl
blixard sso delete "$by_address"
fails 6 'anyone can get a token' \
    blixard sso allow ref=refs/heads/main --role operator --issuer https://token.actions.githubusercontent.com

step "a user who has left the last group loses the role at the next login, with each key"
echo '{"groups": ["staff"]}' >changes.json
fails 4 'no rule gives ada a role' log_in second ada
is_refused second
is_refused form
echo '{}' >changes.json
both_flows_work again

step "a login keeps a permanent role, and its own roles end with their rule"
blixard client grant "$(as desk client id -o name)" --role viewer --name desk
grants_of desk >before
has viewer before
cp cookies own-cookies
log_in desk ada
has 'signed in as desk: viewer, operator in shop' login.log
cp own-cookies cookies
same "$(session_status /session)" 200
blixard sso delete "$rule"
soon is_refused again
fails 4 'next: *your login may have ended: run `blixard login`' as again vm list
soon session_has_ended
grants_of desk | cmp before -
same "$(as job vm list -o name)" web.shop

step "a user's roles end with the provider, and those of a job do not"
blixard sso allow groups=staff --role viewer
log_in bob bob
same "$(exit_code as bob volume create none --size 1M)" 4
blixard sso unset
soon is_refused bob
same "$(as job vm list -o name)" web.shop

step "one word is all that a job needs"
word=$(blixard client create ci --role operator --project shop --ttl 90d)
echo "$word" >>secrets
same "$(with_key "$word" vm list -o name)" web.shop
with_key "$word" volume create made-by-ci --size 1M
# shellcheck disable=SC2094 # The subcommand only has the same name as the file.
blixard client show "$(with_key "$word" client id -o name)" >client
has 'operator in shop for [89][09]' client
fails 2 'BLIXARD_KEY' with_key "${word%?????}" vm list
cat refusal >>shown
fails 2 'BLIXARD_KEY' blixard vm list --addr "$word"
cat refusal >>shown
blixard client revoke ci
is_revoked() { [ "$(exit_code with_key "$word" vm list 2>/dev/null)" = 4 ]; }
soon is_revoked

step "no log, event or entry of the audit trail has a secret"
# shellcheck disable=SC2094 # The subcommand only has the same name as the file.
blixard events -n 1000 -o json >events
blixard cluster log -n 1000 -o json >trail
# shellcheck disable=SC2094 # The subcommand only has the same name as the file.
blixard logs --since 1h >logs
has made-by-ci events
has 'ada' trail
has 'no rule of single sign-on matches' logs
has '^eyJ' secrets
same "$(grep -lF -f secrets node1.log node2.log events trail logs shown)" ""
