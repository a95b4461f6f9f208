# Systems that the distribution ships as packages, unchanged.
start_node
prints() { blixard vm logs "$1" | grep -aq "$2"; }
