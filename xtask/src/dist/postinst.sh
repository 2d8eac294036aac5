#!/bin/sh
# Lets the program create user namespaces where AppArmor restricts them, as on Ubuntu 24.04. The
# profile is not a file of the package, because AppArmor before 4.0 would fail on it at each boot.
set -eu
[ "$1" = configure ] && [ -e /etc/apparmor.d/abi/4.0 ] || exit 0

PROFILE=/etc/apparmor.d/luthier

# An administrator's own profile stays.
if [ -e $PROFILE ] || [ -L $PROFILE ]; then exit 0; fi

cat > $PROFILE.dpkg-new <<'END'
# Written by the package luthier, and removed with it. Put changes into local/luthier.
abi <abi/4.0>,

profile luthier /usr/bin/luthier flags=(unconfined) {
  userns,

  include if exists <local/luthier>
}
END
mv $PROFILE.dpkg-new $PROFILE

if aa-enabled --quiet 2>/dev/null; then
  apparmor_parser --replace $PROFILE ||
    echo "luthier: cannot load $PROFILE, which containers without root may need" >&2
fi
