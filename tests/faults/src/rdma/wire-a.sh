# The first machine. It runs the metadata store, the first sequencer, a storage node, an engine, and the demo.
device 10.9.0.1 || exit 1
etcd --data-dir /srv/etcd --listen-client-urls http://10.9.0.1:2379 \
    --advertise-client-urls http://10.9.0.1:2379 >/srv/etcd.log 2>&1 &
while ! (: </dev/tcp/10.9.0.1/2379) 2>/dev/null; do pause 0.5; done
$HALFMOON dev --data-dir /srv/dev --meta $META --transport rdma --engines 1 --standbys 0 \
    --replace-after-s 0 --segment-mib 4 --port 0 >/srv/dev.log 2>&1 &
dev=$!
await_line '^halfmoon is up' /srv/dev.log $dev || { tail -n 60 /srv/dev.log; exit 1; }
cue founded
await joined
# Two of the three storage nodes move to the other machine. From then on, no append is durable without that
# machine.
for pair in '2 102' '3 103'; do
    $HALFMOON node replace $pair --meta $META || { tail -n 60 /srv/dev.log; exit 1; }
done
$HALFMOON node list --meta $META
$HALFMOON demo --cluster $META --protocols halfmoon-read --quick --rate 10 --reservations 2000 \
    --output /srv/demo >/srv/demo.log 2>&1 &
demo=$!
tail -f /srv/demo.log --pid $demo &
tail=$!
await_line 'mix, slice 2' /srv/demo.log $demo
cue storage
await_line 'kills under' /srv/demo.log $demo
# Each machine has a sequencer, and both are killed, because either one may be active.
kill_node sequencer 10
sleep 5
cue engine
sleep 5
cue sequencer
wait $demo
status=$?
wait $tail
[ $status = 0 ] || tail -n 100 /srv/dev.log
kill $dev
wait $dev
cue end
await stopped
print_transports /srv/dev
mv /mnt/cues/storage-* /srv/dev
$HALFMOON verify --data-dir /srv/dev && exit $status
exit 1
