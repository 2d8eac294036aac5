#!/bin/sh
# Prepares a container for a node, and runs luthier with the container's arguments.
set -eu

case ${1:-up} in
  up | server | agent)
    # Run files describe processes, so they must not outlive a restart of the container.
    mkdir -p /run/luthier
    if ! mount -t tmpfs -o mode=700 tmpfs /run/luthier 2>/dev/null; then
      echo "luthier: a node needs a privileged container: pass --privileged" >&2
      exit 1
    fi

    # As under systemd, so that volumes can propagate mounts.
    mount --make-rshared /
    ;;
esac

exec luthier "$@"
