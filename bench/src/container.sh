# Pushes two versions of nginx to REGISTRY. NGINX is a folder with its unpacked packages.
cp -a "$NGINX" root
configure_nginx root
umoci init --layout oci
build 1 root
umoci config --image oci:1 --config.entrypoint nginx

# The file sorts before the programs, so it moves them on the disk.
head -c 5M /dev/urandom >added
umoci insert --image oci:1 --tag 2 added /etc/added

for version in 1 2; do
    skopeo --insecure-policy copy --dest-tls-verify=false "oci:oci:$version" "docker://$REGISTRY/nginx:$version"
done
