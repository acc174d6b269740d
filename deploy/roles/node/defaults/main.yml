# A play names the role of the node. For a further engine, it also gives the node's name.
node_name: "{{ node_role }}"
