#!/usr/bin/env bash
# Writes a small cluster directory and a backup for the test `formats`:
#
#     write.sh HALFMOON PROGRAMS FILE.tar.xz
#
# HALFMOON is the program of a release. The folder PROGRAMS has these, made with the SDKs of that release:
#
#     each_kind, each_wait        from ../functions
#     each_read                   from ../functions
#     order_book, order_book_cpp  from examples
#     visits                      from app.c and main.c of ffi/c/template
#     each_wait.zip               the bundle of ffi/python/tests/apps/each_wait.py
#
# To keep them small, compile them and the native module of Python with opt-level z, lto and strip.
#
# All processes are killed at the end, so that the directory is as a crash leaves it.
set -euo pipefail
# The compressor's window spans the files of several storage nodes, because these are nearly the same.
readonly WINDOW=128MiB
halfmoon=$(realpath "$1") programs=$(realpath "$2") file=$(realpath "$3")

cluster=$(mktemp -d)
trap 'rm -rf "$cluster"' EXIT
# A result gets its time of expiry when it is folded, so it is kept for ten years from the start.
HALFMOON_STATE_PARTS=3 setsid "$halfmoon" dev --data-dir "$cluster/data" --port 0 --segment-mib 1 --standbys 0 --engines 1 \
    --keep-results-s 315360000 \
    >"$cluster/out" 2>"$cluster/log" &
group=$!
until grep -qs '^next:' "$cluster/out"; do
    kill -0 "$group" || { cat "$cluster/log"; exit 1; }
    sleep 0.1
done
server=$(sed -n 's|.*http://||p' "$cluster/out" | head -1)
call() { "$halfmoon" invoke --server "$server" "$@" && echo; }

"$halfmoon" deploy --server "$server" "$programs/each_kind"
# The numbered values fill several segments of the state log, which the state store then keeps.
for name in small large gone large-{1..24}; do call store "$name"; done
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

"$halfmoon" deploy --server "$server" --namespace c "$programs/visits"
call c.count home
"$halfmoon" deploy --server "$server" --namespace rust "$programs/order_book"
"$halfmoon" deploy --server "$server" --namespace cpp "$programs/order_book_cpp"
# The orders of ../books.rs. Each becomes a patch.
enter() {
    local sides=(buy sell buy) number order
    for number in $(seq "$2" "$3"); do
        printf -v order '{"book":"B","side":"%s","cents":%d,"shares":%d}' \
            "${sides[number % 3]}" $((1 + number * 7919 % 500 * 250)) $((1 + number % 9))
        call "$1.order" "$order" --key "$number"
    done
}
for namespace in rust cpp; do
    call "$namespace.open" '"B"'
    enter "$namespace" 0 39
done

start() { curl -fs "$server/v1/functions/$1/start" -H "Idempotency-Key: $2" -d "$3" "${@:4}" && echo; }
until_status() { until curl -s "$server/v1/status" | jq -e "$1"; do sleep 0.2; done; }
"$halfmoon" deploy --server "$server" --namespace waits "$programs/each_wait"
"$halfmoon" deploy --server "$server" --namespace python "$programs/each_wait.zip"
for namespace in waits python; do
    echo sesame | "$halfmoon" secret set word --namespace "$namespace" --server "$server"
    start "$namespace.order" order null
done
for number in 1 2 3 4 5; do start waits.deposit "deposit-$number" "[\"ada\",$number]"; done
start waits.rounds rounds 1
start waits.saga given-up 1
start waits.saga retrying 99
until_status '.suspended.waiting == 10 and .suspended.retrying == 1 and .suspended.failed == 1'

"$halfmoon" deploy --server "$server" --namespace reads "$programs/each_read"
# The feeds begin with the deployment, so this cursor is before all their commits.
for table in counts wide; do
    { curl -sN "$server/v1/tables/reads%2F$table/changes" || true; } | sed -n 's/^id: //p;T;q' >"$cluster/cursor-$table"
done
call reads.add_to_all null
for name in calm crossed; do start reads.keep "$name" "\"$name\""; done
start reads.keep_batched batched '"batched"'
start reads.add_slowly slow null
sleep 1
call reads.add '"slow"'
until_status '.suspended.waiting == 14'
call reads.add '"crossed"'

until=$(($(date +%s) + 150))
start waits.draw delayed '"delayed"' -H "halfmoon-start-at: $(date -u -d "@$until" +%FT%TZ)"
start waits.stuck suspended "[\"suspended\",$until]"
until_status '.suspended.waiting == 15 and .suspended.retrying == 2'
until [ "$("$halfmoon" table export waits/beats --server "$server" | wc -l)" -ge 2 ]; do sleep 1; done

# What was written so far moves to the state store. The rest stays in the log, which unfinished calls hold.
until_status '.log.records < 6'
# This call holds the log until its first checkpoint.
start reads.run_until long "$until"
until "$halfmoon" table get reads/counts long/before --server "$server"; do sleep 0.2; done
until_status ".safe_point > $(curl -s "$server/v1/status" | jq .applied)"
start waits.stuck running "[\"running\",$until]"
until "$halfmoon" table get waits/drawn running --server "$server"; do sleep 0.2; done
# So one book has its last patch in the log, and the other one in the state store.
enter rust 40 49
# So it is with the two wide records.
call reads.add_to_all null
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
[ "$(date +%s)" -lt "$until" ] || { echo "the unfinished calls may have ended; try again"; exit 1; }
for node in "$cluster"/data/storage-*; do
    [ -n "$(find "$node" -name '*.kept')" ] || { echo "$node keeps no segment"; exit 1; }
done
# An engine unpacks a bundle again if it has to.
chmod -R u+w "$cluster/data"
rm -rf "$cluster"/data/*.log "$cluster"/data/engine-*/binaries
tar --sort=name --owner=0 --group=0 --numeric-owner -C "$cluster" -cf - backup cursor-counts cursor-wide data until |
    xz --lzma2=preset=9e,dict="$WINDOW" >"$file"
ls -l "$file"
