# Reaches a guest on each of two nodes with Ansible. KERNEL and INITRD are the files of the tiny guest with an ssh server.
# That guest has no Python, so only the modules `raw` and `script` can run there.
: || . prelude.sh # Never runs: see .shellcheckrc.

start_node --id 1 --bind 127.0.0.1:7001 --data-dir node-1
start_node --id 2 --bind 127.0.0.1:7002 --data-dir node-2 --peers 127.0.0.1:7001
export BLIXARD_NODE_ADDR="$PWD/node-1/node-1-registry.json"
blixard image import --name tiny --kernel "$KERNEL" --initrd "$INITRD" --cmdline quiet

# Ansible needs UTF-8. Without the other settings, it would succeed with an inventory that it cannot read.
export LC_ALL=C.UTF-8 ANSIBLE_HOME="$PWD/ansible" ANSIBLE_INVENTORY_UNPARSED_FAILED=true ANSIBLE_HOST_PATTERN_MISMATCH=error

# Prints the host names that the guests of a group report, each after its name in the inventory.
reached() {
    ansible -i "$1" "$2" -m raw -a 'echo "reached {{ inventory_hostname }}=$(id -un)@$(uname -n)"' </dev/null >answers 2>&1 ||
        { cat answers >&2; return 1; }
    tr -d '\r' <answers | sed -n 's/^reached //p' | sort | xargs
}

step "apply creates two guests with labels"
cat >cluster.yaml <<END
vms:
  - {name: web, image: tiny, memory: 256M, labels: {team: shop, tier: front-end}, placement: {node: 1}}
  - {name: db, image: tiny, memory: 256M, labels: {team: shop, tier: data}, placement: {node: 2}}
END
blixard apply -f cluster.yaml
blixard inventory >inventory.yaml
for vm in web db; do
    blixard vm exec --timeout 10m $vm -- true </dev/null
done

step "a label's group reaches both guests as root, without Blixard's variables"
same "$(unset BLIXARD_NODE_ADDR && reached inventory.yaml label_team_shop)" "db=root@db web=root@web"

step "the group of another label, and that of a node, reach one guest each"
same "$(reached inventory.yaml label_tier_front_end)" web=root@web
same "$(reached inventory.yaml node_2)" db=root@db

step "an inventory script has the present labels"
printf '#!/bin/sh\nexec "%s" inventory "$@"\n' "$PROGRAM" >inventory.sh
chmod +x inventory.sh
blixard vm set db --label backup=daily
same "$(reached inventory.sh 'label_backup_daily:&state_running')" db=root@db

step "a playbook copies a script to both guests and runs it"
printf '#!/bin/sh\necho "$1" >/tmp/note\n' >note.sh
cat >playbook.yaml <<END
- hosts: blixard
  gather_facts: false
  tasks:
    - script: note.sh {{ blixard_image }}-on-{{ blixard_node }}
END
ansible-playbook -i inventory.yaml playbook.yaml </dev/null 2>&1 | cat
same "$(blixard vm exec -n web cat /tmp/note) $(blixard vm exec -n db cat /tmp/note)" "tiny-on-1 tiny-on-2"
blixard vm delete web db
