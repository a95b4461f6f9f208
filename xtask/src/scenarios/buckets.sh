# Tests backups on SeaweedFS, with a certificate of its own and with Object Lock. WEED is its program.
: || . prelude.sh # Never runs: see .shellcheckrc.

export AWS_ACCESS_KEY_ID=key-of-the-test AWS_SECRET_ACCESS_KEY=secret-of-the-test
endpoint=https://localhost:9000
s3() {
    path=$1 && shift
    curl --silent --fail --cacert server.pem --aws-sigv4 aws:amz:us-east-1:s3 \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" --header x-amz-content-sha256:UNSIGNED-PAYLOAD \
        "$@" "$endpoint/$path"
}
add_target() { name=$1 && shift && blixard backup target add "$name" "s3://$name/path" --endpoint $endpoint "$@" 2>&1; }
has_pruned() { blixard events | grep -q 'its retention has deleted 1 backup on locked'; }
is_verified() { blixard vm status db | grep -q 'all backups are intact'; }

cat >users.json <<END
{"identities": [{"name": "test", "actions": ["Admin", "Read", "Write", "List"],
  "credentials": [{"accessKey": "$AWS_ACCESS_KEY_ID", "secretKey": "$AWS_SECRET_ACCESS_KEY"}]}]}
END
openssl req -x509 -newkey rsa:2048 -nodes -keyout server.key -out server.pem -subj /CN=localhost \
    -addext subjectAltName=DNS:localhost 2>openssl.log
mkdir objects
"$WEED" server -dir objects -ip 127.0.0.1 -master.volumeSizeLimitMB 64 -volume.max 100 \
    -s3 -s3.port 9000 -s3.config users.json -s3.cert.file server.pem -s3.key.file server.key >weed.log 2>&1 &
eventually s3 plain --request PUT
s3 locked --request PUT --header x-amz-bucket-object-lock-enabled:true
s3 'locked?object-lock=' --request PUT --data '<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>
<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>'

start_node --id 1 --bind 127.0.0.1:7001 --data-dir node
export BLIXARD_NODE_ADDR="$PWD/node/node-1-registry.json"
{ head -c 510 /dev/zero && printf '\125\252' && head -c $((6 * 1048576 - 512)) /dev/urandom; } >disk.raw
blixard image import --name disk disk.raw
blixard vm create db --image disk --memory 64M --no-start

step "an unknown certificate is refused with the flag, and a bucket with versions gets a warning"
add_target plain | grep -- --ca-file
same "$(add_target plain --ca-file server.pem | grep -c warning || true)" 0
add_target locked --ca-file server.pem | grep 'keeps versions'

step "each bucket gives the disk back after an older backup is deleted"
for bucket in plain locked; do
    older=$(blixard backup create db --target $bucket -o name)
    blixard backup create db --target $bucket
    blixard backup delete "$older"
    blixard backup extract db $bucket --from s3://$bucket/path --endpoint $endpoint --ca-file server.pem \
        --key-file blixard-$bucket.key
    qemu-img compare -q -F raw $bucket/disk0.qcow2 disk.raw
done

step "retention and verification work under Object Lock, and a deleted VM comes back"
blixard vm set db --backup locked --every 10s --keep 1 --verify-every 10s
eventually has_pruned
eventually is_verified
blixard vm delete db --purge
blixard image delete disk
blixard backup restore db --target locked
blixard vm export-disk db restored.qcow2
qemu-img compare -q -F raw restored.qcow2 disk.raw
