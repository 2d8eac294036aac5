#!/bin/sh
# Removes the AppArmor profile that postinst has written. It stays loaded until the next boot, since
# other users' pods may still run under it.
set -eu
[ "$1" = remove ] || [ "$1" = purge ] || exit 0

PROFILE=/etc/apparmor.d/luthier

if grep -qs '^# Written by the package luthier' $PROFILE; then
  rm $PROFILE
fi
