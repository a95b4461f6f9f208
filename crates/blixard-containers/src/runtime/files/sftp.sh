#!/.blixard/bin/sh
# Runs the runtime's SFTP server among the workload's files, with the runtime's libraries and list of users.
set -- /.blixard/lib/*-linux-gnu
export NSS_WRAPPER_PASSWD=/.blixard/share/passwd NSS_WRAPPER_GROUP=/.blixard/share/group
unset LD_PRELOAD LD_AUDIT
exec "$1"/ld-linux* --inhibit-cache --library-path "$1" --preload "$1/libnss_wrapper.so" /.blixard/lib/openssh/sftp-server
