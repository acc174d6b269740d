# The common part of both machines' scripts.
META=etcd://10.9.0.1:2379
CUES=/mnt/cues

# Gives this machine an address on the wire. The link also gets an IPv6 link-local address. The pause lets the
# kernel finish duplicate address detection for it.
link_up() { ip addr add "$1/24" dev eth0 && ip link set eth0 up && sleep 2; }

# The same, with a Soft-RoCE device.
device() { link_up "$1" && rdma link add rxe0 type rxe netdev eth0; }

# Gives the other machine a cue: makes a file in the folder that both share.
cue() { touch "$CUES/$1"; }

# The other machine must not go on waiting when this script has ended, for whatever reason.
trap 'cue over' EXIT

# Waits for a cue, or until the other script has ended.
await() {
    until [ -e "$CUES/$1" ] || [ -e $CUES/over ]; do pause 0.5; done
}

# Prints how many bytes the nodes in the folder $1 have written over RDMA, and each of their lanes. The
# bytes over TCP say nothing: whoever asks a node for its status uses TCP, such as the demo for its report.
print_transports() {
    awk '/^halfmoon_lane_bytes_rdma_total/ { sum += $2 } END { printf "bytes over RDMA: %d\n", sum }' \
        "$1"/*/lanes.prom
    grep -h '^halfmoon_lane{' "$1"/*/lanes.prom
}

# Kills a node by its role and number. The node is then restarted.
kill_node() {
    pkill -9 -f "role $1 .*node $2 " && echo "killed: $1 $2"
}
