# Writes the parts of a container's image to the folder PARTS. Its workload has only the shell of the runtime.
: || { . prelude.sh; . disks.sh; . nodes.sh; . images.sh; . registry.sh; } # Never runs: see .shellcheckrc.

start 1
log_in
mkdir plain && echo >plain/file
umoci init --layout oci
build plain plain
push oci:oci:plain "docker://$registry/plain"
blixard image import "$registry/plain"

for part in kernel initrd root; do
    blixard image export plain "$PARTS/$part" --part $part
done
blixard image show plain -o json | field cmdline >"$PARTS/cmdline"
