# The beginning of each script that runs `halfmoon`. Emulated processors take a tenth of a second to start a
# process. So a loop that waits long starts none: it would take a processor from the nodes.

# /mnt has no cache. Each process that ran from there would read the program anew, and qemu would translate
# it anew.
HALFMOON=/srv/halfmoon
cp /mnt/halfmoon $HALFMOON

# Does what `sleep` does. Nothing ever comes through this pipe.
exec {silent}<> <(:)
pause() { read -rt "$1" -u $silent || true; }

# Waits until the file $2 has a line with the text $1. Fails if the process $3 ends before.
await_line() { grep -q "$1" <(tail -n +1 -F "$2" --pid "$3" 2>/dev/null); }
