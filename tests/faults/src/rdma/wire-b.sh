# The second machine. It runs two storage nodes, an engine, and a standby sequencer.
device 10.9.0.2 || exit 1
await founded

# Runs a node, and restarts it until the end.
keep() {
    role=$1 node=$2
    shift 2
    until [ -e $CUES/end ] || [ -e $CUES/over ]; do
        $HALFMOON run --role $role --node $node --data-dir /srv/$role-$node --meta $META \
            --transport rdma --listen 10.9.0.2:0 "$@" 2>>/srv/$role-$node.log
        sleep 1
    done
}
keep storage 102 --segment-mib 4 &
keep storage 103 --segment-mib 4 &
keep engine 31 --http 10.9.0.2:0 &
keep sequencer 11 --standby &
checks=0
while [ "$($HALFMOON node list --meta $META | grep -Ec '^ *(102|103|31|11) ')" -lt 4 ] && [ $checks -lt 30 ]; do
    pause 5
    checks=$((checks + 1))
done
cue joined
await storage
kill_node storage 102
await engine
kill_node engine 31
await sequencer
kill_node sequencer 11
await end
pkill -f "$HALFMOON run"
wait
print_transports /srv
[ -e $CUES/end ] || tail -n 60 /srv/*.log
cp -r /srv/storage-102 /srv/storage-103 $CUES
cue stopped
