# The first machine. It runs `bench transport` against the second one, once for each case.

# Runs a case. Each line of the output begins with the name of the case, and the last one has the status.
try() {
    await "serves-$1"
    $HALFMOON bench transport --other-host 10.9.0.2:7102 --transport rdma --rounds 1 --pings 3 \
        --size 64,65536 2>&1 | sed -u "s/^/$1: /"
    echo "$1: status ${PIPESTATUS[0]}"
}

# With this MTU, full packets have 4096 bytes, as the manual advises.
ip link set eth0 mtu 4200
link_up 10.9.0.1 || exit 1
try no-device-here
rdma link add rxe0 type rxe netdev eth0 || exit 1
try sound
try wrong-byte
try no-device-there
