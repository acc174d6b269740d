# The demo over RDMA. The device is removed after the second slice of the load. The removal ends only when all
# nodes have closed the device.
cd /srv
# cluster.rs replaces the word in capitals by the subcommand `demo` with its options.
$HALFMOON DEMO --output /srv/removed >output 2>&1 &
demo=$!
tail -f output --pid $demo &
await_line 'mix, slice 2' output $demo

# Each node counts its bytes in its file `lanes.prom`. This waits until the nodes have written these files
# again, but at most 2 s: a node writes its file only after it has sent something.
touch mark
checks=0
until [ -z "$(find removed/state -name lanes.prom ! -newer mark)" ] || [ $checks = 20 ]; do
    pause 0.1
    checks=$((checks + 1))
done

# Adds up the bytes that all nodes have written over `rdma` or `tcp`.
sum() {
    awk "/^halfmoon_lane_bytes_$1_total/ { all += \$2 } END { printf \"%d\", all }" \
        removed/state/*/lanes.prom
}

echo "before the removal: $(sum rdma) bytes over RDMA, $(sum tcp) bytes over TCP"
timeout 60 rdma link delete rxe0
removal=$?
echo "the removal ended with $removal"

wait $demo
status=$?
wait
[ $status = 0 ] || tail -n 60 removed/state/*.log
[ $removal = 0 ] && exit $status
exit 1
