# The user of Debian's images.
ansible_user: debian

halfmoon_settings:
  transport: tcp

# Virtual machines sometimes freeze for a moment. Another sequencer should not take over because of that.
halfmoon_role_settings:
  sequencer: {suspect_ms: 1000}

# Clients use all engines, and not only the first.
halfmoon_spread: true
