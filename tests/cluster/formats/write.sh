#!/usr/bin/env bash
# Writes a small cluster directory and a backup for the test `formats`: write.sh HALFMOON FUNCTIONS FILE.tar.xz
#
# HALFMOON is the program of a release. FUNCTIONS is ../functions/each_kind.rs, built against the SDK of that
# release. All processes are killed at the end, so that the directory is as a crash leaves it.
set -euo pipefail
# The compressor's window spans the files of several storage nodes, because these are nearly the same.
readonly WINDOW=128MiB
halfmoon=$(realpath "$1") functions=$(realpath "$2") file=$(realpath "$3")

cluster=$(mktemp -d)
trap 'rm -rf "$cluster"' EXIT
# A result gets its time of expiry when it is folded, so it is kept for ten years from the start.
setsid "$halfmoon" dev --data-dir "$cluster/data" --port 0 --segment-mib 1 --standbys 0 --engines 1 \
    --keep-results-s 315360000 \
    >"$cluster/out" 2>"$cluster/log" &
group=$!
until grep -qs '^next:' "$cluster/out"; do
    kill -0 "$group" || { cat "$cluster/log"; exit 1; }
    sleep 0.1
done
server=$(sed -n 's|.*http://||p' "$cluster/out" | head -1)
call() { "$halfmoon" invoke --server "$server" "$@" && echo; }

"$halfmoon" deploy --server "$server" "$functions"
for name in small large gone; do call store "$name"; done
# A table that was switched there and back has been in both places.
for protocol in halfmoon-write halfmoon-read; do
    until "$halfmoon" table set reads_free --protocol "$protocol" --server "$server"; do sleep 1; done
    until curl -s "$server/v1/tables" | jq -e --arg goal "$protocol" \
        '.tables[] | select(.name == "default/reads_free") | .protocol == $goal and .switching_to == null'; do
        sleep 1
    done
done
for _ in 1 2 3; do call count visits; done
call count orders --key order-1
call count_later visits
call refuse nonsense --key order-2 || true
# What was written so far moves to the state store. The rest stays in the log, which an unfinished call holds.
until curl -s "$server/v1/status" | jq -e '.log.records < 6'; do sleep 1; done
until=$(($(date +%s) + 60))
curl -s "$server/v1/functions/draw/start" -H 'Idempotency-Key: order-3' -d "$until"
echo "$until" >"$cluster/until"
until curl -s "$server/v1/invocations" | grep -q 'too early'; do sleep 0.1; done
# The backup comes before the deletion, because 0.2.0 cannot make one after it.
"$halfmoon" backup "$cluster/backup" --data-dir "$cluster/data"
call forget gone
until "$halfmoon" invoke --server "$server" count probe >/dev/null; do sleep 0.1; done

# The supervisor is killed first, because it would start the others again.
nodes=$(cat "/proc/$group/task/"*/children)
workers=$(for node in $nodes; do cat "/proc/$node/task/"*/children; done)
# shellcheck disable=SC2086 # a list of process ids
kill -KILL "$group" $nodes $workers
wait "$group" || true
rm -f "$cluster"/data/*.log
tar --sort=name --owner=0 --group=0 --numeric-owner -C "$cluster" -cf - backup data until |
    xz --lzma2=preset=9e,dict="$WINDOW" >"$file"
ls -l "$file"
