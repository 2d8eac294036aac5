#!/bin/sh
# Stops root's clusters before their program is removed: pods outlive their node's process, and
# nothing else could remove them. The data stays. An upgrade stops nothing.
set -eu
[ "$1" = remove ] || exit 0

PROGRAM=/usr/bin/luthier
UNIT=/etc/systemd/system/luthier.service
DEFAULT_DATA=/var/lib/luthier

# Prints the directory in /proc of each process of the program, also from before an upgrade. A
# container has another root directory, and so another program at the same path.
processes() {
  for process in /proc/[0-9]*; do
    case $(readlink "$process/exe" 2>/dev/null) in
      "$PROGRAM" | "$PROGRAM (deleted)")
        if [ "$process/root" -ef / ]; then echo "$process"; fi ;;
    esac
  done
}

# The same, without those of other users, whose files root must not follow.
own_processes() {
  for process in $(processes); do
    if grep -qs '^Uid:[[:space:]]*0[[:space:]]' "$process/status"; then echo "$process"; fi
  done
}

if grep -qs '^# Written by `luthier install`' $UNIT && grep -q "^ExecStart=\"\\?$PROGRAM" $UNIT; then
  $PROGRAM uninstall
fi

# A server or an agent without that service holds the file `lock` of its data directory open.
for process in $(own_processes); do
  for descriptor in "$process"/fd/*; do
    file=$(readlink "$descriptor") || continue
    if [ "${file##*/}" = lock ] && [ -f "${file%/*}/id" ]; then
      $PROGRAM down --data-dir "${file%/*}"
    fi
  done
done

# The pods of one that has ended already.
if [ -n "$(own_processes)" ] && [ -f $DEFAULT_DATA/id ] && [ ! -e $UNIT ]; then
  $PROGRAM down --data-dir $DEFAULT_DATA
fi

left=$(processes | sed 's,/proc/,,' | tr '\n' ' ')
if [ -n "$left" ]; then
  echo "luthier: these processes stay until their owner ends them: $left" >&2
fi
