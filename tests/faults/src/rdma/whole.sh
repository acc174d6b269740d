# The demo over RDMA. If it fails, the logs are printed. cluster.rs replaces the word in capitals by the
# subcommand `demo` with its options.
$HALFMOON DEMO --output /srv/whole
status=$?
[ $status = 0 ] || tail -n 60 /srv/whole/state/*.log
exit $status
