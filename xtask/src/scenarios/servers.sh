# Starts local servers: one under the name of Debian's server of images, and the package archive of that image.
# IMAGE is the path of the image, and MIRROR that of its archive. PACKAGES is a folder with unpacked packages.
export SSL_CERT_FILE="$PWD/authority.pem"

# Guests ask this host's name server, and reach its loopback interface as 10.0.2.2.
export BLIXARD_ROUTER_ALLOW=127.0.0.1:80
echo 'nameserver 127.0.0.1' >resolv.conf
mount --bind resolv.conf /etc/resolv.conf
dnsmasq --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --local=/#/ \
    --host-record=cloud.debian.org,127.0.0.1 --host-record=archive.test,10.0.2.2

certificate() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 "$@" 2>openssl.out; }
certificate -subj /CN=authority -keyout authority.key -out authority.pem
certificate -subj /CN=server -keyout server.key -out server.pem -CA authority.pem -CAkey authority.key \
    -addext subjectAltName=DNS:cloud.debian.org -addext basicConstraints=CA:FALSE

latest=www/images/cloud/trixie/latest
mkdir -p $latest
ln -s "$MIRROR" www/debian
ln -s "$IMAGE" $latest/debian-13-genericcloud-amd64.qcow2
(cd $latest && sha512sum debian-* >SHA512SUMS)
cat >nginx.conf <<END
user root;
pid nginx.pid;
events {}
http {
    access_log off;
    $(for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path nginx.tmp;"; done)
    server {
        listen 127.0.0.1:80;
        listen 127.0.0.1:443 ssl;
        ssl_certificate server.pem;
        ssl_certificate_key server.key;
        root www;
    }
}
END
"$PACKAGES/usr/sbin/nginx" -p "$PWD" -c nginx.conf -e nginx.log

