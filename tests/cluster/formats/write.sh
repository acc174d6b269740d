#!/usr/bin/env bash
# Writes a small cluster directory for the test `formats`: write.sh HALFMOON FUNCTIONS FILE.tar.xz
#
# HALFMOON is the program of a release. FUNCTIONS is examples/each_kind.rs, built against the SDK of that
# release. All processes are killed at the end, so that the directory is as a crash leaves it.
set -euo pipefail
# The compressor's window spans the files of several storage nodes, because these are nearly the same.
readonly WINDOW=128MiB
halfmoon=$(realpath "$1") functions=$(realpath "$2") file=$(realpath "$3")

cluster=$(mktemp -d)
trap 'rm -rf "$cluster"' EXIT
setsid "$halfmoon" dev --data-dir "$cluster/data" --port 0 --segment-mib 1 --standbys 0 --engines 1 \
    >"$cluster/out" 2>"$cluster/log" &
group=$!
until grep -q '^next:' "$cluster/out"; do
    kill -0 "$group" || { cat "$cluster/log"; exit 1; }
    sleep 0.1
done
server=$(sed -n 's|.*http://||p' "$cluster/out" | head -1)
call() { "$halfmoon" invoke --server "$server" "$@" && echo; }

"$halfmoon" deploy --server "$server" "$functions"
for name in small large gone; do call store "$name"; done
call forget gone
for _ in 1 2 3; do call count visits; done
call count orders --key order-1
call count_later visits
call refuse nonsense --key order-2 || true
until "$halfmoon" invoke --server "$server" count probe >/dev/null; do sleep 0.1; done

# The supervisor is killed first, because it would start the others again.
nodes=$(cat "/proc/$group/task/"*/children)
workers=$(for node in $nodes; do cat "/proc/$node/task/"*/children; done)
# shellcheck disable=SC2086 # a list of process ids
kill -KILL "$group" $nodes $workers
wait "$group" || true
rm -f "$cluster"/data/*.log
tar --sort=name --owner=0 --group=0 --numeric-owner -C "$cluster" -cf - data |
    xz --lzma2=preset=9e,dict="$WINDOW" >"$file"
ls -l "$file"
