# Containers that umoci builds, skopeo pushes, and Debian's registry serves for tokens. NGINX is a folder with the
# unpacked packages of nginx, DISK a bootable disk, and TOFU the program of OpenTofu.
: || { . prelude.sh; . nodes.sh; . images.sh; . registry.sh; } # Never runs: see .shellcheckrc.

has_state() { blixard vm show "$1" | grep -q "^state .*$2"; }

# Lists all that a layer can say about each file. The time of a folder depends on the program that fills it.
describe() {
    python3 - "$1" <<'END'
import hashlib, os, stat, sys
os.chdir(sys.argv[1])
first = {}
for path in sorted(os.path.join(folder, name) for folder, folders, files in os.walk('.') for name in folders + files):
    it = os.lstat(path)
    names = sorted(os.listxattr(path, follow_symlinks=False))
    attributes = [(name, os.getxattr(path, name, follow_symlinks=False)) for name in names]
    content = hashlib.file_digest(open(path, 'rb'), 'sha256').hexdigest() if stat.S_ISREG(it.st_mode) else ''
    target = os.readlink(path) if stat.S_ISLNK(it.st_mode) else ''
    time = 0 if stat.S_ISDIR(it.st_mode) else it.st_mtime_ns
    print(ascii([path, it.st_mode, it.st_uid, it.st_gid, it.st_rdev, time, first.setdefault(it.st_ino, path), attributes, content, target]))
END
}

# Compares the root disk of an image with a folder, as the kernel of this machine reads both.
has_files() {
    blixard image export "$1" root.raw --part root
    e2fsck -fn root.raw
    mkdir mounted && mount -o loop,ro root.raw mounted
    describe mounted/workload >ours && describe "$2" >theirs
    umount mounted && rm -r root.raw mounted
    diff ours theirs
    [ -s ours ]
}

step "the registry needs a token, and that a password"
start 1
same "$(exit_code blixard image import "$registry/nginx")" 1
log_in

step "umoci builds nginx, and a second layer with each kind of change"
umoci init --layout oci
build nginx "$NGINX"
umoci unpack --image oci:nginx bundle
(
    cd bundle/rootfs
    configure_nginx .
    mkdir -p srv/shared
    rm -r usr/share/doc usr/bin/tac etc/nginx/snippets
    echo file >etc/nginx/snippets
    echo content >srv/a && ln srv/a srv/b && chown 3000000:70 srv/a && chmod 4711 srv/a
    echo long >"srv/$(printf 'gr\303\274n%.0s' $(seq 40))"
    ln -s "$(printf '../srv/%.0s' $(seq 30))a" srv/link
    mkfifo srv/pipe && mknod srv/device c 1 3
    python3 - <<'END'
import os, struct
os.setxattr('srv/a', 'user.lines', b'a\n\0b')
os.setxattr('usr/bin/id', 'security.capability', struct.pack('<5I', 0x2000001, 0x0a, 0, 0, 0))
entries = [(1, 7, -1), (2, 5, 33), (4, 5, -1), (16, 5, -1), (32, 0, -1)]
os.setxattr('srv/shared', 'system.posix_acl_access', struct.pack('<I', 2) + b''.join(struct.pack('<HHi', *it) for it in entries))
END
)
umoci repack --refresh-bundle --image oci:nginx bundle
umoci config --image oci:nginx --config.entrypoint nginx --config.stopsignal SIGQUIT
push oci:oci:nginx "docker://$registry/nginx:1"

step "a user without root gets the files that umoci unpacks, and the same image from other layers and manifests"
blixard image import "$registry/nginx:1"
umoci unpack --image oci:nginx unpacked
has_files nginx-1 unpacked/rootfs
push --dest-compress --dest-compress-format zstd oci:oci:nginx oci:zstd:nginx
grep -rq 'tar+zstd' zstd/blobs --max-count 1
push --preserve-digests oci:zstd:nginx "docker://$registry/zstd"
push --format v2s2 oci:oci:nginx "docker://$registry/docker"
mkdir other && cp -r .docker config cert.pem "$PROGRAM" other && chown -R 1234 other && chmod 711 .
key=$(blixard client create other --role operator)
for name in zstd docker; do
    # The same name is accepted only for the same content.
    (cd other && setpriv --reuid 1234 --regid 1234 --clear-groups env -i HOME="$PWD" TMPDIR="$PWD" BLIXARD_KEY="$key" \
        BLIXARD_CONFIG_DIR="$PWD/config" SSL_CERT_FILE=cert.pem "./${PROGRAM##*/}" image import "$registry/$name" --name nginx-1)
done

step "saved images and a registry without HTTPS give that image too"
push oci:oci:nginx docker-archive:docker.tar:nginx:1
push oci:oci:nginx oci-archive:oci.tar
for saved in docker.tar oci.tar zstd; do
    blixard image import $saved --name nginx-1
done
echo "{version: 0.1, storage: {filesystem: {rootdirectory: $PWD/stored}}, http: {addr: '127.0.0.1:5002'}}" >plain.yaml
docker-registry serve plain.yaml >plain.out 2>&1 &
soon curl --silent --output /dev/null http://registry.test:5002
blixard image import registry.test:5002/nginx:1 2>&1 | grep plain_http_registries
echo "plain_http_registries = ['registry.test:5002']" >>config/images.toml
blixard image import registry.test:5002/nginx:1

step "nginx serves, logs, moves and stops"
start 2 --join "$(blixard cluster token create)"
blixard vm create web --image nginx-1 --memory 256M --host 1 --publish 127.0.0.1:8080:80
serves() { [ "$(curl --silent --max-time 5 http://127.0.0.1:8080)" = "$1" ]; }
soon serves first
soon has_logged web 'GET / HTTP'
same "$(blixard vm exec -u www-data web -- id -un)" www-data
echo second >page && blixard vm cp page web:/var/www/html/index.html
serves second
blixard ssh-config >ssh_config
same "$(ssh -F ssh_config web.blixard cat /var/www/html/index.html)" second
blixard vm snapshot create web second
blixard vm set web --unset host
blixard vm migrate web --to 2
same "$(blixard vm exec web -- cat /var/www/html/index.html)" second
blixard vm stop web
has_logged web 'SIGQUIT'

step "an update of 5 MiB has at most 10 MiB of new chunks"
head -c 5M /dev/urandom >bundle/rootfs/etc/added
umoci repack --image oci:update bundle
umoci config --image oci:update --config.entrypoint nginx
push oci:oci:update "docker://$registry/nginx:2"
blixard image import "$registry/nginx:2" --base nginx-1 -o json >update.json
python3 -c 'import json; new = json.load(open("update.json"))["compared"]["fresh_bytes"]; print(new); assert 5 << 20 <= new <= 10 << 20'

step "a full disk and a killed import leave nothing"
mkdir small && mount -t tmpfs -o size=300M tmpfs small
same "$(TMPDIR=small exit_code blixard image import "$registry/nginx:2" --name lost)" 1
"$PROGRAM" image import "$registry/nginx:2" --name lost &
soon sh -c "ls -l /proc/$!/fd | grep -q $TMPDIR/"
kill -KILL $!
same "$(blixard image list -o name | xargs) [$(find small tmp -mindepth 1)]" "nginx-1 nginx-2 []"

step "the end of a workload decides the state of its VM"
mkdir plain && echo >plain/file
# Takes a name, an architecture, and the words of a command.
run_command() {
    name=$1 architecture=$2 && shift 2
    build "$name" plain
    for word; do set -- "$@" --config.cmd "$word" && shift; done
    umoci config --image "oci:$name" --architecture "$architecture" "$@"
    push "oci:oci:$name" "docker://$registry/$name"
    blixard image import "$registry/$name" --architecture "$architecture"
    blixard vm create "$name" --image "$name" --memory 256M --restart never
}
run_command good amd64 /.blixard/bin/sh -c true
soon has_state good stopped
run_command missing amd64 nowhere
soon has_state missing 'exited with code 127'
run_command greedy amd64 /.blixard/bin/busybox tail /dev/zero
soon has_state greedy 'exited with code 137'

step "Ctrl-C stops the workload that run follows, and --rm deletes its VM"
python3 - "$PROGRAM" run --rm good --name once --memory 256M -- /.blixard/bin/sh -c \
    'trap "echo stopped; exit" TERM; echo ready; while :; do sleep 0.2; done' <<'END'
import signal, subprocess, sys
run = subprocess.Popen(sys.argv[1:], stdout=subprocess.PIPE)
assert run.stdout.readline() == b'ready\n'
run.send_signal(signal.SIGINT)
assert run.wait() == 130
END
same "$(exit_code blixard vm show once)" 5

step "a volume with another content than ext4 is never formatted"
printf '%510s\125\252' 'a boot sector' >other.raw && truncate --size 16M other.raw
blixard image import --data other.raw
blixard volume create other --image other --size 16M
same "$(exit_code blixard run --rm good --name once --memory 256M --volume other:/data 2>once.err)" 8
grep 'volume other is neither blank nor ext4' once.err

step "a volume whose formatting was interrupted is formatted again, and a damaged file system is not"
blixard volume create torn --size 16M
with_torn() { blixard run --rm good --name once --memory 256M --volume torn:/data -- /.blixard/bin/sh -c "$1"; }
with_torn 'echo >/data/old'
disk=$(ls node*/vms/volumes/"$(blixard volume show torn -o json | sed -n 's/^  "id": "\(.*\)",/\1/p')"/disk.qcow2)
# mke2fs writes the first block last.
qemu-io -c 'write -z 0 4k' "$disk"
same "$(exit_code with_torn true)" 8
echo 'blixard is formatting this volume' >mark && truncate --size 4k mark
qemu-io -c 'write -s mark 16380k 4k' "$disk"
same "$(with_torn 'echo >/data/new; ls /data')" new

step "a copy of a container mounts the copy of its volume"
blixard volume create kept --size 64M
blixard run good --name first --memory 256M --volume kept:/data -- /.blixard/bin/sh -c 'cat /data/*; echo kept >/data/file'
blixard vm clone first second
blixard vm start second
soon has_logged second '^kept'

step "OpenTofu creates a container from a reference, and its update keeps the volume"
for version in one two; do
    echo "version $version" >plain/file
    build $version plain
    push oci:oci:$version "docker://$registry/job:$version"
done
mkdir bin tofu && ln -s "$PROGRAM" bin/blixard && : >tofurc
PATH="$PWD/bin:$PATH"
export TF_CLI_CONFIG_FILE="$PWD/tofurc" TF_IN_AUTOMATION=1 TF_INPUT=0 TF_CLI_ARGS=-no-color
blixard provider install
cat >tofu/main.tf <<END
terraform {
  required_providers {
    blixard = { source = "localhost/blixard/blixard" }
  }
}
variable "release" {}
resource "blixard_image" "job" {
  for_each = toset(["one", "two"])
  name     = "job-\${each.key}"
  from     = "$registry/job:\${each.key}"
}
resource "blixard_volume" "notes" {
  name = "notes"
  size = "64M"
}
resource "blixard_vm" "job" {
  name    = "job"
  image   = blixard_image.job[var.release].name
  memory  = "256M"
  volumes = [blixard_volume.notes.name]
  container = {
    env     = { NOTE = "top-secret" }
    command = ["/.blixard/bin/sh", "-c", "cat /file /data/note; echo \$NOTE >/data/note"]
    mounts  = { notes = "/data" }
  }
}
output "id" { value = blixard_vm.job.id }
END
tofu() { "$TOFU" -chdir=tofu "$@"; }
tofu init
for version in one two; do
    export TF_VAR_release=$version
    tofu apply -auto-approve >"$version.out"
    same "$(grep -c top-secret "$version.out")" 0
    tofu plan -detailed-exitcode
    blixard vm show job | grep -q "^id .*$(tofu output -raw id)"
    [ $version = one ] || blixard vm start job
    soon has_logged job "^version $version"
    soon has_state job stopped
done
grep -q '0 added, 1 changed, 0 destroyed' two.out
has_logged job '^top-secret'
tofu destroy -auto-approve

step "apply updates a running container after a snapshot"
describe_task() {
    echo "images: [{name: job-$1, from: '$registry/job:$1'}]"
    echo "vms: [{name: task, image: job-$1, memory: 256M, container: {command: [/.blixard/bin/sh, -c, '$2']}}]"
}
waiting='cat /file; trap exit TERM; while :; do sleep 0.2; done'
describe_task one "$waiting" >one.yaml
describe_task two 'cat /file' >two.yaml
blixard apply -f one.yaml
soon has_logged task '^version one'
blixard apply -f two.yaml
soon has_logged task '^version two'
blixard vm snapshot list task | grep before-update

step "the trash gives back the root that an update has replaced"
blixard vm set web --image nginx-2
blixard trash restore web --name old-web
blixard vm start old-web
same "$(blixard vm exec old-web -- cat /var/www/html/index.html)" second
blixard vm stop old-web

step "a private image that an admin pulls for the VM of a project stays in that project"
echo secret >plain/file
build private plain
umoci config --image oci:private --config.cmd /file
push oci:oci:private "docker://$registry/private"
for project in lab shop; do
    blixard project create $project
    blixard client create $project --role operator --project $project --ttl 1h >$project.key
done
blixard vm create app.lab --image "$registry/private" --memory 256M --no-start
in_project() { key=$(cat "$1.key") && shift && BLIXARD_KEY=$key "$PROGRAM" "$@"; }
private=$(in_project lab image list -o name | grep '^private-')
in_project lab image export "$private" own.raw --part root
same "$(exit_code in_project shop image export "$private" foreign.raw --part root)" 5
rm own.raw

step "a containerDisk boots"
# shellcheck disable=SC2153 # containers.rs sets DISK.
mkdir -p enclosing/disk && cp "$DISK" enclosing/disk/tiny.qcow2
build disk enclosing
push oci:oci:disk "docker://$registry/containerdisks/tiny"
echo "images: [{name: tiny, from: '$registry/containerdisks/tiny'}]" >images.yaml
echo "vms: []" >>images.yaml
blixard apply -f images.yaml
blixard vm create tiny --image tiny --memory 256M
soon has_logged tiny 'blixard-guest: ready'
blixard vm stop tiny

step "an ARM container runs, and has logins"
BLIXARD_ARCHITECTURE=arm64 start 3 --join "$(blixard cluster token create)"
soon sh -c "'$PROGRAM' cluster status | grep -q ' 0/[1-9].* for arm64'"
run_command arm arm64 /.blixard/bin/busybox sleep 10000
same "$(blixard vm exec arm -- uname -m)" aarch64
blixard vm cp page arm:/page

step "it stops cleanly, although its workload ignores its signal"
blixard vm stop arm
has_logged arm 'Power down'

step "100,000 files in one folder, and a file of 5 GiB"
mkdir -p large/flat
python3 -c 'for number in range(100_000): open(f"large/flat/{number}", "w").write(str(number))'
truncate --size 5G large/file && echo end >>large/file
# umoci's compression would take minutes.
tar --create --directory large . | zstd -1 -q >layer.zst
umoci new --image oci:large && umoci config --image oci:large --config.cmd /file
push oci:oci:large dir:large-image
edit_image large-image "$(zstd -dc layer.zst | openssl sha256 -r | cut -c -64)" <<'END'
config['rootfs']['diff_ids'] = ['sha256:' + sys.argv[2]]
manifest['layers'] = [store({'mediaType': 'application/vnd.oci.image.layer.v1.tar+zstd'}, open('layer.zst', 'rb').read())]
END
push --preserve-digests dir:large-image "docker://$registry/large"
python3 - "$PROGRAM" image import "$registry/large" <<'END'
import resource, subprocess, sys
subprocess.check_call(sys.argv[1:])
peak_mib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss >> 10
print(f'the import took {peak_mib} MiB')
assert peak_mib < 400
END
# The format of this archive has whole seconds.
python3 -c 'import glob, os; [os.utime(it, (0, os.stat(it).st_mtime_ns // 10**9)) for it in glob.glob("large/**", recursive=True)]'
has_files large large
blixard image delete large
rm -r large
