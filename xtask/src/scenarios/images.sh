# Functions that build the images of containers, in the layout `oci`.
build() { umoci new --image "oci:$1" && umoci insert --image "oci:$1" "$2" /; }

# Gives a root folder the users root and $2. The latter gets the number $3.
add_users() {
    printf 'root:x:0:0::/root:/bin/sh\n%s:x:%s:%s::/:/bin/false\n' "$2" "$3" "$3" >"$1/etc/passwd"
    printf 'root:x:0:\n%s:x:%s:\n' "$2" "$3" >"$1/etc/group"
}

# Lets nginx in a root folder stay in the foreground, and serve the page `first`.
configure_nginx() {
    add_users "$1" www-data 33
    mkdir -p "$1/var/lib/nginx" "$1/var/www/html"
    echo 'daemon off; user www-data; error_log /dev/stderr notice; events {}
        http { access_log /dev/stdout; server { root /var/www/html; } }' >"$1/etc/nginx/nginx.conf"
    echo first >"$1/var/www/html/index.html"
}

# Makes changes that umoci cannot make, to a folder in skopeo's format `dir`. The input is Python code that changes
# `manifest` and `config`.
edit_image() {
    python3 -c '
import hashlib, json, sys
folder = sys.argv[1]
def store(descriptor, content):
    digest = hashlib.sha256(content).hexdigest()
    open(f"{folder}/{digest}", "wb").write(content)
    return descriptor | {"digest": f"sha256:{digest}", "size": len(content)}
manifest = json.load(open(f"{folder}/manifest.json"))
config = json.load(open(f"{folder}/" + manifest["config"]["digest"][7:]))
exec(sys.stdin.read())
manifest["config"] = store(manifest["config"], json.dumps(config).encode())
json.dump(manifest, open(f"{folder}/manifest.json", "w"))
' "$@"
}

