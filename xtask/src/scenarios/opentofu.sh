# Tests the provider with real OpenTofu, which TOFU names. EXAMPLE is the folder of the manual's example.
# Three nodes have the fake driver. At the end, a node of another cluster runs QEMU, also with the tiny guest of
# KERNEL and INITRD.
: || { . prelude.sh; . nodes.sh; } # Never runs: see .shellcheckrc.

mkdir bin
ln -s "$PROGRAM" bin/blixard
export PATH="$PWD/bin:$PATH" TF_CLI_CONFIG_FILE="$PWD/tofurc" TF_IN_AUTOMATION=1 TF_INPUT=0
export BLIXARD_HYPERVISOR=fake BLIXARD_CAPACITY_VCPUS=64 BLIXARD_CAPACITY_MEMORY_MIB=65536 BLIXARD_CAPACITY_DISK_MIB=1000000
: >tofurc

# Runs OpenTofu in the folder `config`, and leaves its output in tofu.log. Checks its exit code, and that it shows
# no password from user data.
tofu_exits() {
    expected=$1 verb=$2 && shift 2
    "$TOFU" -chdir="$config" "$verb" -no-color "$@" >tofu.log 2>&1 && code=0 || code=$?
    [ "$code" = "$expected" ] || { cat tofu.log; echo "tofu $verb $*: exit code $code, not $expected"; exit 1; } >&2
    lacks 'bug in the provider'
    lacks 'first-secret\|old-secret\|new-secret\|ExampleSecret'
}
# OpenTofu wraps its messages.
has() { tr -s ' \n' ' ' <tofu.log | grep -q -- "$1"; }
says() { has "$1" || { cat tofu.log; echo "tofu did not say: $1"; exit 1; } >&2; }
lacks() { ! has "$1" || { cat tofu.log; echo "tofu said: $1"; exit 1; } >&2; }
plan_is_empty() { tofu_exits 0 plan -detailed-exitcode; }
apply() { tofu_exits 0 apply -auto-approve "$@" && plan_is_empty; }
destroy() { tofu_exits 0 destroy -auto-approve; }
output() { "$TOFU" -chdir="$config" output -raw "$1"; }
edit() { grep -q -- "$1" "$config/main.tf" || { echo "main.tf lacks: $1" >&2; exit 1; }; sed -i "s|$1|$2|" "$config/main.tf"; }
# Begins a configuration in a new folder, with the resources of standard input.
configure() {
    config=$1
    mkdir "$config"
    printf 'terraform {\n required_providers {\n blixard = { source = "localhost/blixard/blixard" }\n }\n}\n' >"$config/provider.tf"
    cat >"$config/main.tf"
    tofu_exits 0 init
}
vm_field() { blixard vm show "$1" -o json | sed -n "s/^  \"$2\": \"\{0,1\}\([^\",]*\).*/\1/p"; }
runs_on() { [ "$(vm_field "$1" node) $(vm_field "$1" phase)" = "$2 running" ]; }
names() { blixard "$@" list -o name | xargs; }
# Writes a disk whose boot sector halts, and contains the name of the file.
boot_disk() { { printf '\372\364%-508s' "$1" && printf '\125\252'; } >"$1" && truncate -s 1M "$1"; }

start 1
start 2 --peers 127.0.0.1:7001
start 3 --peers 127.0.0.1:7001
for disk in base other first second; do boot_disk $disk.raw; done
blixard image import --name base base.raw
mkdir backups
blixard backup target add vault "$PWD/backups"
blixard provider install
ssh_key='ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA test'
colleague=$(BLIXARD_STATE_DIR="$PWD/colleague" blixard client id -o name)
echo hello | blixard doc set config motd -

step "a container has every setting, and no plan shows its variables"
# The mark on its command line makes an image a container. The fake driver makes no volume, so the VM cannot start.
blixard image import --name boxed --kernel "$KERNEL" --root first.raw --cmdline blixard.container=boxed
configure container <<END
resource "blixard_volume" "rows" {
  name = "rows"
  size = "8M"
}
resource "blixard_vm" "boxed" {
  name    = "boxed"
  image   = "boxed"
  start   = false
  volumes = [blixard_volume.rows.name]
  container = {
    env        = { PASSWORD = "first-secret" }
    entrypoint = ["/bin/sh", "-c"]
    command    = ["exec server"]
    workdir    = "/srv"
    user       = "70:71"
    mounts     = { (blixard_volume.rows.name) = "/data" }

    shares = {
      "/media"  = { source = "//192.168.20.9/media", options = "username=ada,password=old-secret" }
      "/photos" = { source = "192.168.20.9:/photos" }
    }
    read_only    = ["/media"]
    tmpfs        = ["/tmp"]
    hostname     = "box"
    hosts        = { nas = "192.168.20.9" }
    sysctls      = { "net.ipv4.ip_forward" = "1" }
    init         = true
    privileged   = true
    stop_signal  = "SIGINT"
    stop_timeout = "60s"
    health_check = {
      command        = ["/bin/check"]
      interval       = "60s"
      timeout        = "5s"
      retries        = 2
      start_period   = "2m"
      start_interval = "1s"
    }
  }
}
END
apply
edit first-secret new-secret
apply
blixard export | grep -q new-secret
edit '"/photos" = ' '"/pictures" = '
apply
same "$(blixard export | grep -o '/p[a-z]*:$')" /pictures:
destroy
blixard image delete boxed

step "each kind of resource is created, and a VM with every property; no plan shows user data"
configure all <<END
resource "blixard_project" "lab" {
  name     = "lab"
  vms      = 5
  vcpus    = 8
  memory   = "4096M"
  disk     = "1T"
  lans     = [blixard_network.office.name]
  targets  = ["vault"]
  pools    = [blixard_pool.fast.name]
  ports    = ["9000-9099", "8000"]
  domains  = ["lab.example.org@all"]
  outbound = "none"
}
resource "blixard_grant" "ada" {
  client  = "$colleague"
  name    = "ada"
  role    = "viewer"
  project = blixard_project.lab.name
}
resource "blixard_network" "office" {
  name   = "office"
  bridge = "br0"
}
resource "blixard_network" "spare" {
  name   = "spare"
  bridge = "br0"
  vlan   = 20
}
resource "blixard_pool" "fast" {
  name = "fast"
  host = "2"
  path = "$PWD/fast"
}
resource "blixard_device" "stick" {
  name = "stick"
  host = "2"
  usb  = "ffff:fffe"
}
resource "blixard_image" "os" {
  name = "os"
  from = "../other.raw"
}
resource "blixard_volume" "data" {
  name     = "data"
  size     = "1024M"
  replicas = 1
}
resource "blixard_vm" "full" {
  name        = "full"
  start       = false
  image       = blixard_image.os.name
  description = "Every property"
  labels      = { team = "shop" }
  vcpus       = 2
  memory      = "2048M"
  disks       = [{ size = "1.5G" }]
  network_cards = [
    { network = "private", publish = ["8443:443", "8053:53/udp"], isolate = true, allow = ["tier=app:5432"], outbound = "internet", model = "e1000e", domains = ["Wiki.example.org@2"] },
    { network = blixard_network.office.name, ip = "192.168.20.5/24", gateway = "192.168.20.1", mac = "52:54:00:12:34:56" },
  ]
  firmware = "uefi"
  cdrom    = false
  screen   = true
  lazy     = false
  first_boot = {
    user_data = "#cloud-config\npassword: first-secret\n"
    ssh_keys  = ["$ssh_key"]
    files     = ["/etc/motd=doc:config/motd"]
    login     = false
    enabled   = true

    inline_files = { "/etc/app.conf" = "token=old-secret" }
  }
  placement        = { node = 2, require = { rack = "a" }, anti_affinity = "front", strategy = "pack" }
  restart          = "on-failure:3"
  protect          = false
  backup           = { target = "vault", every = "daily@02:30", keep = "7d,4w", verify = "weekly" }
  snapshots        = "weekly:4"
  ignore_policies  = ["rpo"]
  pool             = "default"
  volumes          = [blixard_volume.data.name]
  replicas         = 1
  rpo              = "60s"
  ha               = true
  priority         = -3
  max_loss         = "300s"
  start_delay      = "90s"
  cpu              = "cluster"
  on_host_shutdown = "shutdown"
  hardware = {
    disk_bus       = "scsi"
    cds            = [{ image = "base" }, {}]
    boot           = "cd"
    uuid           = "01234567-89ab-cdef-0123-456789abcdef"
    tpm            = true
    secure_boot    = true
    local_time     = true
    hyperv         = true
    balloon        = false
    huge_pages     = true
    disk_bandwidth = "100M"
    disk_iops      = 500
    nested         = true
    watchdog       = true
    devices        = [blixard_device.stick.name]
  }
}
resource "blixard_policy" "prod" {
  name      = "prod"
  labels    = { env = "prod" }
  ha        = true
  rpo       = "60s"
  backup    = { target = "vault" }
  snapshots = "hourly:24"
}
resource "blixard_vm" "plain" {
  name  = "plain"
  image = data.blixard_image.base.name
}
data "blixard_image" "base" { name = "base" }
data "blixard_vm" "full" { name = blixard_vm.full.full_name }
data "blixard_nodes" "all" {}
output "read" {
  value = "\${data.blixard_vm.full.memory} \${data.blixard_image.base.architecture} \${join(",", data.blixard_nodes.all.nodes[*].id)}"
}
output "plain" { value = "\${blixard_vm.plain.id} \${blixard_vm.plain.phase} \${blixard_vm.plain.vcpus}" }
END
tofu_exits 2 plan -detailed-exitcode
says '11 to add'
says 'user_data = (sensitive value)'
same "$(names vm)" ""
apply
same "$(names vm)" "full plain"
same "$(output read)" "2G amd64 1,2,3"
same "$(output plain)" "$(vm_field plain id) running 1"

step "the configurations name each property of a VM's definition"
tofu_exits 0 show
echo 'nonsensitive(jsonencode(blixard_vm.full))' | "$TOFU" -chdir=all console >vm.json
grep -o '[a-z_]*\\":' vm.json | tr -d '\\":' | sort -u >attributes
grep -qx disk_iops attributes
# shellcheck disable=SC2013 # Each line is one word.
for attribute in $(grep -vxE 'id|revision|full_name|address|phase|timeouts' attributes); do
    # The key of a map looks like an attribute too, and may be quoted.
    grep -q "\b$attribute\"\? *=" all/main.tf container/main.tf || { echo "no VM has $attribute" >&2; exit 1; }
done

step "after an import of each resource, the plan changes only the origin of the image"
rm all/terraform.tfstate*
for resource in policy.prod=prod project.lab=lab "grant.ada=$colleague/lab" network.office=office network.spare=spare \
    pool.fast=2/fast device.stick=2/stick image.os=os volume.data=data vm.full=full vm.plain=plain; do
    tofu_exits 0 import "blixard_${resource%=*}" "${resource#*=}"
done
tofu_exits 0 apply -auto-approve -target blixard_image.os
says '0 added, 1 changed, 0 destroyed'
tofu_exits 0 apply -auto-approve -refresh-only
plan_is_empty

step "each resource is changed in place, and an omitted property returns to its default"
full=$(vm_field full id)
edit 'vms      = 5' 'vms = 6'
edit '"viewer"' '"operator"'
edit 'vlan   = 20' 'vlan = 30'
edit '"1024M"' '"2G"'
edit '^  vcpus       = 2' ''
edit 'hourly:24' 'hourly:12'
edit 'name  = "plain"' 'name = "renamed"\n  ha = true\n  rpo = "0"'
tofu_exits 0 apply -auto-approve
says '0 added, 7 changed, 0 destroyed'
plan_is_empty
blixard vm show renamed | grep -q '^RPO  *0s'
same "$(names vm) $(vm_field full id) $(vm_field full vcpus)" "full renamed $full 1"
blixard project show lab -o json | grep -q '"vms": 6'
blixard policy list | grep -q '^prod .*hourly:12'
blixard client list | grep -q 'ada .*operator in lab'
blixard net list -o json | grep -q '"vlan": 30'
blixard volume list | grep -q '^data .* 2\(\.0\)\? \?G'

step "a plan undoes the changes of other clients"
blixard vm set renamed --memory 1G
blixard project set lab --vms 9
blixard client revoke "$colleague"
tofu_exits 0 apply -auto-approve
says '1 added, 2 changed, 0 destroyed'
plan_is_empty

step "a change by another client after the plan is a conflict"
edit 'Every property' 'Planned'
edit 'vms = 6' 'vms = 7'
tofu_exits 2 plan -detailed-exitcode -out saved
blixard vm set full --label by=other
blixard project set lab --vcpus 9
tofu_exits 1 apply saved
says 'VM full .*changed'
says 'blixard_project lab .*changed'
blixard export | grep -q 'by: other'
same "$(blixard export | grep -c Planned)" 0
apply

step "one apply creates a volume and attaches it; a new name or origin replaces a resource"
cat >all/more.tf <<END
resource "blixard_volume" "logs" {
  name = "logs"
  size = "1G"
}
resource "blixard_image" "cd" {
  name = "cd"
  from = "../first.raw"
  data = true
}
END
edit 'blixard_volume.data.name' 'blixard_volume.data.name, blixard_volume.logs.name'
apply
blixard volume list | grep -q '^logs .* full'
sed -i 's/name = "logs"/name = "cache"/; s/first.raw/second.raw/' all/more.tf
edit 'name   = "spare"' 'name = "unused"'
edit 'project = blixard_project.lab.name' 'ttl_s = 3600'
tofu_exits 0 apply -auto-approve
says '4 added, 1 changed, 4 destroyed'
plan_is_empty
same "$(names volume) $(names net)" "cache data office unused"
blixard client list | grep -q 'ada .*operator for '
edit ', blixard_volume.logs.name' ''
rm all/more.tf
apply
same "$(names volume)" data

step "another image needs -replace"
old=$(vm_field renamed id)
edit 'image = data.blixard_image.base.name' 'image = blixard_image.os.name'
tofu_exits 1 apply -auto-approve
says '-replace'
same "$(vm_field renamed id)" "$old"
# A mistyped image fails the plan, also beside a change that the VM might wait for.
edit 'image = blixard_image.os.name' 'image = "oss"'
edit 'vms = 7' 'vms = 8'
tofu_exits 1 apply -auto-approve -replace blixard_vm.plain
says oss
same "$(vm_field renamed id)" "$old"
edit 'image = "oss"' 'image = blixard_image.os.name'
apply -replace blixard_vm.plain
[ "$(vm_field renamed id)" != "$old" ]

step "a protected VM fails the plan of a destroy; without the protection, nothing is left"
edit 'protect          = false' 'protect = true'
apply
tofu_exits 1 destroy -auto-approve
says 'locked\|protected'
same "$(names vm) $(names volume) $(vm_field full id)" "full renamed data $full"
edit 'protect = true' ''
apply
destroy
same "$(names vm)$(names volume) $(names image) $(names project)" " base default"
same "$(blixard net list | grep -c br0) $(blixard client list | grep -c ada)" "0 0"

step "after each random edit and change by hand, one apply makes the cluster equal to the plan"
configure edited </dev/null
for number in $(seq "$(find "$EDITS_FOLDER" -name '*.tf' | wc -l)"); do
    cp "$EDITS_FOLDER/$number.tf" edited/main.tf
    echo "edit $number: $(head -n 1 edited/main.tf)"
    # shellcheck disable=SC1090 # The test has generated this file.
    . "$EDITS_FOLDER/$number.sh" >/dev/null
    tofu_exits 0 plan -out saved
    tofu_exits 0 apply saved
    plan_is_empty
    for vm in $(names vm); do
        blixard vm show "$vm" -o json >vm.json
        volumes=$(blixard volume list | awk -v vm="$vm" '{ for (i = 2; i <= NF; i++) if ($i == vm) print $1 }' | xargs)
        echo "$vm $(vm_field "$vm" memory_mib) $(grep -c '"by": "hand"' vm.json) [$volumes]"
    done >found
    names volume >>found
    diff "$EDITS_FOLDER/$number.expected" found
done
destroy

step "ignore_changes = all keeps what another client has changed"
configure ignoring <<END
resource "blixard_vm" "kept" {
  name   = "kept"
  image  = "base"
  memory = "128M"
  lifecycle { ignore_changes = all }
}
END
apply
blixard vm set kept --memory 192M --label by=hand
apply
same "$(vm_field kept memory_mib)" 192
destroy

step "bad values fail the plan with a clear error"
configure bad </dev/null
refuses() {
    printf 'resource "blixard_%s" "bad" {\n%b\n}\n' "$1" "$2" >bad/main.tf
    tofu_exits 1 plan
    says "$3"
}
vm='name = "bad"\nimage = "base"'
refuses vm "$vm\nmemory = \"lots\"" 'memory: .*number with a unit'
refuses vm "$vm\nvcpus = 0" '0 .* are not possible'
refuses vm "$vm\nvcpus = 1.5" 'vcpus: .*1.5'
refuses vm "$vm\nnetwork_cards = [{ publish = [\"http\"] }]" 'network_cards\[0\].publish'
refuses vm "$vm\nfirst_boot = { user_data = \"password: bad-secret\" }" 'cloud-config'
same "$(grep -c 'Error.*bad-secret' tofu.log)" 0
refuses vm 'name = "Not a name"\nimage = "base"' 'name: '
refuses vm 'name = "bad"\nimage = "missing"' 'image.* missing'
refuses volume 'name = "bad"\nsize = "-1G"' 'size: '
refuses network 'name = "bad"\nbridge = "br0"\nvlan = 5000' '4094'
refuses project 'name = "bad"\nports = ["9-1"]' 'ports'
refuses grant 'client = "me"\nrole = "viewer"' '"me" is not an endpoint id'
refuses grant "client = \"$colleague\"\nrole = \"king\"" 'role: .*king'
echo 'data "blixard_vm" "bad" { name = "missing" }' >bad/main.tf
tofu_exits 1 plan
says 'no VM named missing'

step "a killed apply leaves no duplicate, and the next run names the VM to import"
# OpenTofu stores a new resource only after its provisioners, and this one waits for the pipe.
mkfifo pipe
configure killed <<END
resource "blixard_vm" "job" {
  name  = "job"
  image = "base"
  provisioner "local-exec" { command = "touch ../created && cat ../pipe" }
}
END
providers() { for file in /proc/[0-9]*/cmdline; do xargs -0 <"$file"; done 2>/dev/null | grep -cx 'blixard provider serve'; }
has_no_provider() { [ "$(providers)" = 0 ]; }
"$TOFU" -chdir=killed apply -auto-approve >killed.log 2>&1 &
applying=$!
soon test -e created
same "$(providers)" 1
kill -KILL $applying
wait $applying || true
soon has_no_provider
: >pipe
job=$(vm_field job id)
tofu_exits 1 apply -auto-approve
says 'tofu import blixard_vm.RESOURCE job'
tofu_exits 0 import blixard_vm.job job
plan_is_empty
same "$(names vm) $(vm_field job id)" "job $job"
destroy

step "the plan is empty after a move, and after a failover"
configure moving <<END
resource "blixard_vm" "db" {
  name  = "db"
  image = "base"
  ha    = true
  timeouts {
    create = "20m"
    update = "1h30m"
    delete = "20m"
  }
}
END
apply
target=$(($(vm_field db node) == 2 ? 3 : 2))
blixard vm migrate db --to $target
soon runs_on db $target
plan_is_empty
is_protected() { blixard vm show db -o json | grep -q '"is_protected": true'; }
soon is_protected
kill_node $target
has_failed_over() { runs_on db 1 || runs_on db $((5 - target)); }
soon has_failed_over
plan_is_empty

step "a cluster without a majority, and one that is unreachable, is an error and deletes nothing from the state"
cp moving/terraform.tfstate before.tfstate
for node in $((5 - target)) 1; do
    kill_node $node
    tofu_exits 1 apply -auto-approve
    says 'Error: .*\(leader\|reach\|answer\)'
    lacks 'deleted\|will be created'
    cmp moving/terraform.tfstate before.tfstate
done

# The fake driver has no disks.
unset BLIXARD_HYPERVISOR
export BLIXARD_NODE_ADDR="$PWD/node4/node-4-registry.json"
start 4
blixard image import --name base base.raw

step "the example applies, hides its password, and lets only web reach db"
config=example
cp -r "$EXAMPLE" example
export TF_VAR_debian="$PWD/other.raw" TF_VAR_db_password=ExampleSecret
tofu_exits 0 init
tofu_exits 0 apply -auto-approve
says '5 added'
plan_is_empty

step "a key of that project in BLIXARD_KEY manages its VMs within the quota, and no others"
key=$(blixard client create ci --role operator --project shop --ttl 1d)
with_key() { (unset BLIXARD_NODE_ADDR && export BLIXARD_KEY="$key" BLIXARD_STATE_DIR="$PWD/no-state" && "$@"); }
configure job <<END
resource "blixard_vm" "worker" {
  count = 2
  name  = "worker-\${count.index}"
  image = "base"
}
END
with_key tofu_exits 0 apply -auto-approve
lacks "$key"
with_key plan_is_empty
same "$(grep -c -- "$key" job/terraform.tfstate)" 0
same "$(with_key names vm)" "db.shop web.shop worker-0.shop worker-1.shop"
blixard net explain web.shop db.shop:5432
same "$(exit_code blixard net explain worker-0.shop db.shop:5432)" 1
with_key destroy
# Each of the three fits by itself, so only the apply finds that one is too many.
edit 'count = 2' 'count = 3'
with_key tofu_exits 1 apply -auto-approve -parallelism 1
says 'limit\|quota'
with_key destroy
printf 'resource "blixard_vm" "outside" {\nname = "outside.default"\nimage = "base"\n}\n' >job/main.tf
with_key tofu_exits 1 apply -auto-approve
says 'default'
config=example
destroy
same "$(names vm) $(names project)" " default"

step "edited user data keeps the id and the disk of a real guest"
qemu-img create -q -f qcow2 root.qcow2 8M
blixard image import --name tiny --kernel "$KERNEL" --initrd "$INITRD" --root root.qcow2 --cmdline 'quiet mitigations=off'
configure real <<END
resource "blixard_vm" "db" {
  name       = "db"
  image      = "tiny"
  memory     = "256M"
  first_boot = { user_data = "#cloud-config\npassword: old-secret\n" }
}
END
apply
db=$(vm_field db id)
echo precious | blixard vm exec --timeout 10m db 'dd of=/dev/vda conv=fsync 2>/dev/null'
edit old-secret new-secret
tofu_exits 0 apply -auto-approve
says '0 added, 1 changed, 0 destroyed'
says 'first boot'
plan_is_empty
blixard export | grep -q new-secret
same "$(vm_field db id) $(blixard vm exec -n db 'head -n 1 /dev/vda')" "$db precious"

step "a guest gets a snapshot as a disk, and again after it has lost that"
has_disks() { [ "$(blixard vm exec -n db 'load-volumes >/dev/null 2>&1; ls /sys/block | grep sd | wc -l')" = "$1" ]; }
blixard vm snapshot create db good
configure rescue <<END
resource "blixard_attachment" "good" {
  point = "db@bad"
  to    = "db"
}
output "path" { value = blixard_attachment.good.paths[0] }
END
tofu_exits 1 plan
says 'has no snapshot named bad'
edit db@bad db@good
apply
blixard backup attachments db -o json | grep -qF "\"$(output path)\""
soon has_disks 1
same "$(blixard vm exec -n db 'head -n 1 /dev/sda')" precious
blixard backup detach --from db
tofu_exits 2 plan -detailed-exitcode
apply
rm rescue/terraform.tfstate
tofu_exits 1 apply -auto-approve
says 'tofu import blixard_attachment.RESOURCE db/db@good'
tofu_exits 0 import blixard_attachment.good db/db@good
apply
destroy
soon has_disks 0
config=real
destroy
