# SSH uses the same address as a host's nodes. Remove this line if SSH knows the hosts by their names.
ansible_host: "{{ address }}"

# Settings of all nodes, as `halfmoon config` names them.
halfmoon_settings: {}

# Functions share the hosts with the sequencers, and sometimes take all processors for a moment. Another
# sequencer should not take over because of that.
halfmoon_role_settings:
  sequencer: {suspect_ms: 1000}

# Clients use all engines, and not only the first.
halfmoon_spread: true
