# Starts Debian's registry, a server for its tokens, and a mirror of ARCHIVE, which is a part of Debian's archive.
registry=registry.test:5000
export BLIXARD_CONFIG_DIR="$PWD/config" XDG_CACHE_HOME="$PWD/cache" SSL_CERT_FILE="$PWD/cert.pem" TMPDIR="$PWD/tmp"
mkdir config tmp .docker
# By default, a node keeps nothing in its trash while this machine has less than 20 GiB free.
export BLIXARD_TRASH_RESERVE_MAX_GIB=1
echo "127.0.0.1 localhost registry.test" >hosts && mount --bind hosts /etc/hosts

log_in() { echo pw | skopeo login --authfile .docker/config.json --username ada --password-stdin $registry; }
push() { skopeo --insecure-policy copy --quiet --authfile .docker/config.json "$@"; }

openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=registry.test -addext subjectAltName=DNS:registry.test \
    -addext basicConstraints=critical,CA:FALSE -keyout key.pem -out cert.pem 2>/dev/null
cat >tokens.py <<'END'
import base64, http.server, json, ssl, subprocess, time, urllib.parse
encode = lambda content: base64.urlsafe_b64encode(content).rstrip(b'=')
class Tokens(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        scopes = urllib.parse.parse_qs(urllib.parse.urlparse(self.path).query).get('scope', [])
        if self.headers['Authorization'] != 'Basic YWRhOnB3':
            scopes = []
        access = [{'type': kind, 'name': name, 'actions': actions.split(',')} for kind, name, actions in (it.split(':') for it in scopes)]
        head = {'alg': 'RS256', 'typ': 'JWT', 'x5c': [''.join(open('cert.pem').read().split('\n')[1:-2])]}
        claims = {'iss': 'tests', 'aud': 'registry', 'exp': int(time.time()) + 300, 'access': access}
        signed = b'.'.join(encode(json.dumps(it).encode()) for it in [head, claims])
        signature = subprocess.check_output(['openssl', 'dgst', '-sha256', '-sign', 'key.pem'], input=signed)
        answer = json.dumps({'token': (signed + b'.' + encode(signature)).decode()}).encode()
        self.send_response(200)
        self.send_header('Content-Length', len(answer))
        self.end_headers()
        self.wfile.write(answer)
server = http.server.ThreadingHTTPServer(('127.0.0.1', 5001), Tokens)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain('cert.pem', 'key.pem')
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
END
cat >registry.yaml <<END
version: 0.1
storage: {filesystem: {rootdirectory: $PWD/stored}}
http: {addr: '127.0.0.1:5000', tls: {certificate: cert.pem, key: key.pem}}
auth: {token: {realm: 'https://registry.test:5001/', service: registry, issuer: tests, rootcertbundle: cert.pem}}
END
python3 tokens.py 2>tokens.out &
docker-registry serve registry.yaml >registry.out 2>&1 &
python3 -m http.server --bind 127.0.0.1 --directory "$ARCHIVE" 8000 2>archive.out &
echo "debian_mirror = 'http://127.0.0.1:8000'" >config/images.toml
for server in https://registry.test:5000 https://registry.test:5001 http://127.0.0.1:8000; do
    soon curl --silent --output /dev/null --cacert cert.pem $server
done

