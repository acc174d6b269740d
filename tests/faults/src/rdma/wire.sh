# The common part of both machines' scripts.
META=etcd://10.9.0.1:2379
HALFMOON=/mnt/halfmoon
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
    until [ -e "$CUES/$1" ] || [ -e $CUES/over ]; do sleep 0.5; done
}

# Prints how many bytes nodes have written over RDMA and over TCP, according to their files `lanes.prom`.
# `/srv/killed` has the counts of killed processes.
written() {
    cat "$@" /srv/killed 2>/dev/null | awk '
        /^halfmoon_lane_bytes_rdma_total/ { rdma += $2 }
        /^halfmoon_lane_bytes_tcp_total/ { tcp += $2 }
        END { printf "%d %d\n", rdma, tcp }'
}

# Prints the difference between two results of `written`, $2 and $3, for the machine named $1. Commands such
# as `node list` must not run in between, because they talk to nodes over TCP.
print_bytes() {
    echo "$2 $3" | awk -v name="$1" '
        { printf "machine %s: %d bytes over RDMA, %d bytes over TCP\n", name, $3 - $1, $4 - $2 }'
}

# Kills a node by its role, number and folder. The node is then restarted.
kill_node() {
    cat "$3/lanes.prom" >>/srv/killed
    pkill -9 -f "role $1 .*node $2 " && echo "killed: $1 $2"
}
