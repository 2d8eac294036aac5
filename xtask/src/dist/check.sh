# The steps of `cargo xtask test-dist`. The arguments are one of these functions and its own.
# Beside this script are the release's files, the manual's commands and kubectl.
set -euo pipefail

HERE=$(dirname "$0")
PATH=$HERE/bin:$PATH
MAX_SECONDS=60
DATA=/var/lib/luthier
cd "$HERE/files"

sudo() { "$@"; }
kubectl() { command kubectl --cache-dir "$HERE/cache" "$@"; }

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

# Repeats a command until it succeeds, within the limit since $SECONDS was last reset.
await() {
  until "$@" >"$HERE/last" 2>&1; do
    ((SECONDS < MAX_SECONDS)) || fail "\`$*\` after $MAX_SECONDS s: $(cat "$HERE/last")"
    sleep 0.2
  done
}

is_ready() {
  [ "$(kubectl get pod web -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}')" = True ]
}

# The request needs the node's DNS server and its nftables rules.
service_responds() {
  [ "$(kubectl exec web -- timeout 3 wget -qO- http://web.default.svc.cluster.local/passwd | head -c4)" = root ]
}

run_pod() {
  await test -s "$KUBECONFIG"
  await kubectl get serviceaccount default
  kubectl run web --image lab.test/busybox:1 --port 80 --expose -- httpd -f -h /etc >/dev/null
  await is_ready
  ((SECONDS < MAX_SECONDS)) || fail "the pod was Ready only after $SECONDS s"
  echo "a pod is Ready $SECONDS s after the start of the installation"
  await service_responds
}

# in_debian FUNCTION ROOT DIRECTORY: runs FUNCTION as process 1 of a copy of ROOT in DIRECTORY.
in_debian() {
  local new=$3/root
  mkdir -p "$3"/{upper,work,root}
  mount -t overlay -o "lowerdir=$2,upperdir=$3/upper,workdir=$3/work" overlay "$new"

  mkdir -p "$new"/{check,old,var/lib/luthier} "$3/data"
  mount --bind "$HERE" "$new/check"
  # Pods' overlay file systems cannot be stacked on this one.
  mount --bind "$3/data" "$new$DATA"
  mount -t proc proc "$new/proc"
  mount -t sysfs sysfs "$new/sys"
  mount --rbind /sys/fs/cgroup "$new/sys/fs/cgroup"
  mount --rbind /dev "$new/dev"
  mount -t tmpfs tmpfs "$new/run"
  hostname debian
  # debootstrap writes no such file, and copies the resolver of this machine.
  echo "127.0.0.1 localhost debian" >"$new/etc/hosts"
  : >"$new/etc/resolv.conf"

  cd "$new"
  pivot_root . old
  exec env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root KUBECONFIG=$DATA/kubeconfig \
    bash -ec 'umount --lazy /old; mount --make-rshared /; exec bash /check/check.sh "$0"' "$1"
}

start_server() {
  cp "$HERE/registries.yaml" $DATA/
  # Cgroups outlive the namespaces.
  cp "$(command -v luthier)" /tmp/luthier
  trap '[ $? = 0 ] || { cat /tmp/log; /tmp/luthier down --data-dir $DATA; }' EXIT
  luthier server --data-dir $DATA >/tmp/log 2>&1 &
}

# Only builtins run here, so that this shell is the only process.
is_alone() {
  local process
  for process in /proc/[0-9]*; do
    [ "$process" = /proc/1 ] || { echo "$process: $(<"$process/comm")"; return 1; }
  done
}

check_nothing_is_left() {
  SECONDS=0
  await is_alone
  [ -z "$(nft list tables)" ] || fail "tables are left: $(nft list tables)"
  ! grep -E "$DATA/|/run/luthier|/var/lib/kubelet" /proc/mounts || fail "mounts are left"
  [ -f $DATA/id ] || fail "the data is gone"
  echo "no process, table or mount is left, and the data is kept"
}

archive() {
  SECONDS=0
  source "$HERE/archive.sh"
  start_server
  run_pod

  luthier down --data-dir $DATA
  check_nothing_is_left
}

package() {
  # There is no mirror to fetch the recommended packages from.
  echo 'APT::Install-Recommends "false"; quiet "2"; Dpkg::Use-Pty "0";' >/etc/apt/apt.conf.d/check
  SECONDS=0
  source "$HERE/package.sh"
  # systemd does not run here, so the script starts the unit's command.
  luthier install server --no-start
  start_server
  run_pod

  dpkg --install luthier_*.deb
  service_responds || fail "an upgrade has stopped the cluster"

  apt-get remove luthier
  check_nothing_is_left
  [ ! -e /etc/systemd/system/luthier.service ] || fail "the unit is left"

  echo "without a service:"
  SECONDS=0
  source "$HERE/package.sh"
  start_server
  await service_responds
  apt-get remove luthier
  check_nothing_is_left
}

# For --privileged, Docker 20.10 asks for every capability, and so fails on a machine that lacks
# one. This puts a script over runc that leaves those out, in this mount namespace only.
omit_missing_capabilities() {
  local runc name number=0 edits=
  local held=0x$(sed -n 's/^CapBnd:\s*//p' /proc/self/status)
  for name in $(setpriv --list-caps); do
    if ! ((held >> number & 1)); then
      echo "the container runs without CAP_${name^^}, which this machine lacks"
      edits+="s/\"CAP_${name^^}\"/\"CAP_CHOWN\"/g;"
    fi
    number=$((number + 1))
  done
  [ -n "$edits" ] || return 0

  runc=$(PATH=$LUTHIER_TOOLS:$PATH:/usr/sbin command -v runc)
  cp "$runc" "$HERE/runc"
  cat >"$HERE/runc.sh" <<END
#!/bin/sh
for word; do
  [ "\$previous" != --bundle ] || sed -i '$edits' "\$word/config.json"
  previous=\$word
done
exec "$HERE/runc" "\$@"
END
  chmod +x "$HERE/runc.sh"
  mount --bind "$HERE/runc.sh" "$runc"
}

# image CLIENT: runs the image with that `docker` program.
image() {
  local client=$1
  docker() { "$client" "$@"; }
  export KUBECONFIG=$HERE/kubeconfig
  trap "[ \$? = 0 ] || '$client' logs luthier" EXIT

  omit_missing_capabilities
  docker volume create luthier >/dev/null
  cp "$HERE/registries.yaml" "$(docker volume inspect luthier --format '{{.Mountpoint}}')"
  SECONDS=0
  source "$HERE/image.sh"
  await docker cp luthier:$DATA/kubeconfig "$KUBECONFIG"
  run_pod

  docker restart luthier >/dev/null
  SECONDS=0
  has_restarted() {
    [ "$(kubectl get pod web -o 'jsonpath={.status.containerStatuses[0].restartCount}')" = 1 ]
  }
  await has_restarted
  await service_responds
  echo "the pod serves again $SECONDS s after a restart of the container"

  kubectl delete pod web --grace-period 1 >/dev/null
  has_no_zombie() { ! docker exec luthier ps -o stat,comm | grep '^Z'; }
  await has_no_zombie

  docker run --rm luthier >"$HERE/last" 2>&1 && fail "a node has run without privileges"
  grep -q -- --privileged "$HERE/last" || fail "no remedy in: $(cat "$HERE/last")"

  docker stop luthier >/dev/null
  [ "$(docker inspect luthier --format '{{.State.ExitCode}}')" = 0 ] || fail "the stop was not clean"
  docker rm luthier >/dev/null
}

"$@"
