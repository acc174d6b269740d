# Large values over RDMA. They are sent from the memory in which a function has written them, and received
# into the memory from which a function reads them. So they are never copied.
export HALFMOON_DATA_DIR=/srv/values
$HALFMOON dev --transport rdma --engines 1 --segment-mib 4 >values.log 2>&1 &
dev=$!
await_line '^halfmoon is up' values.log $dev
$HALFMOON deploy /mnt/large_values

# Prints one of the engine's metrics.
metric() {
    exec 3<>/dev/tcp/127.0.0.1/8080
    printf 'GET /metrics HTTP/1.1\r\nHost: engine\r\nConnection: close\r\n\r\n' >&3
    awk "/^halfmoon_$1 / { print \$2 }" <&3
    exec 3>&-
}

# An engine registers the memory that it shares with its functions when the first large value leaves it, so the
# transport copies that one. The read comes last, because an engine keeps a copy of what it writes after a read.
$HALFMOON invoke store 1048576
before=$(metric lane_bytes_copied_total)
$HALFMOON invoke store 1048576
$HALFMOON invoke look

echo "values in place: $(metric values_landed_total)"
echo "bytes copied by the engine on the way in: $(metric value_bytes_copied_total)"
echo "bytes copied by the engine on the way out: $(metric value_bytes_copied_out_total)"
echo "bytes copied by the transport before the last value: $before"
echo "bytes copied by the transport with the last value: $(($(metric lane_bytes_copied_total) - before))"

$HALFMOON deploy /mnt/events
events=$(seq -s , -f '{"id":"%065g","account":"a","cents":1}' 9999)
echo "events in the longest record: $(echo "[$events]" | $HALFMOON invoke count -)"
echo "between nodes: $(metric lane_bytes_rdma_total) bytes over RDMA, $(metric lane_bytes_tcp_total) bytes over TCP"

# The report of a benchmark names the transport that the lanes have, also after a fallback.
reported() {
    $HALFMOON bench log --cluster http://127.0.0.1:8080 --seconds 1 --output "/srv/$1" >/dev/null
    echo "report $1: $(grep -o 'transport [A-Z]*, on all' "/srv/$1/report.html")"
}
reported with-device
timeout 60 rdma link delete rxe0
until $HALFMOON invoke store 1; do pause 1; done
reported without-device

kill $dev
wait $dev
status=$?
[ $status = 0 ] || tail -n 60 values.log
exit $status
