backup_is_scheduled_here: >-
  {{ backup_schedule | length > 0 and inventory_hostname == halfmoon_groups.storage | first and not restore_paused | bool }}
