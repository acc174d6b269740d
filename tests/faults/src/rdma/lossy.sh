# Makes two Soft-RoCE devices, and a wire between them that loses 1 % of their packets in each direction.
# Connections to 10.9.0.2 come from 10.9.0.1. One device would not do: its packets to itself take no wire.
set -e
ip link add v1 address 02:00:00:00:00:01 type veth peer name v2 address 02:00:00:00:00:02
# Both addresses are this machine's. So packets take the wire only if their route comes before the local ones.
ip rule add pref 100 lookup local
ip rule delete pref 0
ip rule add pref 10 iif lo lookup 10
for own in 1 2; do
    ip addr add 10.9.0.$own/32 dev v$own
    ip link set v$own up
done
for own in 1 2; do
    other=$((3 - own))
    echo 1 >/proc/sys/net/ipv4/conf/v$own/accept_local
    ip route add 10.9.0.$other dev v$own src 10.9.0.$own table 10
    ip neighbour add 10.9.0.$other lladdr 02:00:00:00:00:0$other dev v$own
    tc qdisc add dev v$own root handle 1: prio bands 4
    tc qdisc add dev v$own parent 1:4 netem loss 1%
    tc filter add dev v$own parent 1: protocol ip u32 match ip dport 4791 0xffff flowid 1:4
    rdma link add rxe$own type rxe netdev v$own
done
set +e

# Prints how many packets the wire has lost. It fails if there are none.
has_lost() {
    tc -s qdisc show | grep -A 1 netem | grep 'dropped [1-9]'
}
