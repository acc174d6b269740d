select exists (
    select from (
        select txid_snapshot_xip('SNAPSHOT')
        union all
        select generate_series(txid_snapshot_xmax('SNAPSHOT'),
            txid_snapshot_xmax(txid_current_snapshot()) - 1)
    ) later (id)
    where txid_status(id) = 'committed'
)
