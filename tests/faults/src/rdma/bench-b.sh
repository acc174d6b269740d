# The second machine. It serves `bench transport`, once for each case.

# Starts the server of a case.
serve() {
    $HALFMOON bench transport --serve 10.9.0.2:7102 >"/srv/$1.log" &
    server=$!
    until [ -s "/srv/$1.log" ] || ! kill -0 $server; do pause 0.2; done
    cue "serves-$1"
}

# Waits until the server has ended. It would wait for ever if the other machine has failed.
await_server() {
    while kill -0 $server 2>/dev/null && [ ! -e $CUES/over ]; do pause 0.5; done
}

# Changes one byte of what the server's check sends, again and again until the server ends. The check sends
# from the beginning of an arena, which is the last 48 MiB of a file in memory.
plant_wrong_byte() {
    while kill -0 $server 2>/dev/null && [ ! -e $CUES/over ]; do
        check=$(pgrep -P $server -f -- '--peer check') &&
            file=$(find "/proc/$check/fd" -lname '/memfd:*' -print -quit) && [ "$file" ] &&
            printf X | dd of="$file" bs=1 conv=notrunc status=none \
                seek=$(($(stat -L -c %s "$file") - (48 << 20) + 700000))
        sleep 0.5
    done 2>/dev/null
}

ip link set eth0 mtu 4200
device 10.9.0.2 || exit 1
serve no-device-here
await_server
serve sound
await_server
serve wrong-byte
plant_wrong_byte
rdma link delete rxe0 || exit 1
serve no-device-there
await_server
