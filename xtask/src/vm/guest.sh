# The checks of `cargo xtask test-vm`, which run as a service in the guest. Each argument names a
# function test_*. kubectl takes seconds under emulation, so most checks read files.

[ -f /etc/systemd/system/test-vm.service ] || { echo "run this with cargo xtask test-vm"; exit 1; }

DATA=/var/lib/luthier
FLAGS="--node-ip=192.0.2.1 --pod-max-pids=40"
MAX_WAIT_SECONDS=240
export HOME=/root KUBECONFIG=$DATA/kubeconfig

report() { echo "test-vm: $*"; }

# check NAME PATTERN WORD..: the words, joined by spaces, must match the pattern.
check() {
  local name=$1 pattern=$2
  shift 2
  case "$*" in
    $pattern) report "ok $name" ;;
    *) report "FAILED $name: expected '$pattern', got '$*'" ;;
  esac
}

# Ends the group of checks unless the command succeeds.
must() {
  "$@" && return
  report "FAILED $*"
  kubectl get pods,nodes,events
  journalctl --no-pager -n 80 -o cat
  exit 1
}

eventually() {
  for _ in $(seq $MAX_WAIT_SECONDS); do
    eval "$1" && return
    sleep 1
  done
  return 1
}

await() { must eventually "$1"; }
field() { kubectl get pod "$1" -o "jsonpath=$2"; }
pod_group() { find /sys/fs/cgroup -type d -name "*pod$(field "$1" {.metadata.uid} | tr - '?')*"; }
limits_of() { cat $1/cpu.max $1/cpu.weight $1/memory.max $1/pids.max; }
processes_in() { find $1 -name cgroup.procs -exec cat {} + | sort; }

# start_pods [SELECTOR]
start_pods() {
  must kubectl create --validate=false -f /test/pods.yaml -l "${1:-name}"
  await '[ -e /out/started ]'
  check "limits are visible inside" "50000 100000 * 67108864" $(cat /out/limits)
  POD=$(pod_group limits)
  check "the pod's cgroup has its limits" "50000 100000 59 67108864 40" $(limits_of $POD)
}

resize() {
  local amounts='{"cpu":"750m","memory":"96Mi"}'
  must kubectl patch pod limits --subresource resize -p \
    '{"spec":{"containers":[{"name":"main","resources":{"limits":'$amounts',"requests":'$amounts'}}]}}'
  await "grep -q 100663296 $POD/*/memory.max $POD/*/*/memory.max 2>/dev/null"
  await "grep -q 75000 $POD/*/cpu.max $POD/*/*/cpu.max 2>/dev/null"
  systemctl daemon-reload
  check "resized limits survive daemon-reload" "75000 100000 80 100663296 40" $(limits_of $POD)
}

down() {
  systemctl stop luthier
  must luthier down --data-dir $DATA
  check "down leaves no cgroup" "" $(find /sys/fs/cgroup -name '*luthier*')
  check "down leaves no mount" "" $(grep luthier /proc/mounts)
  check "down leaves no process" "" $(ps -o args | grep -E '^(luthier|sleep 1000)')
  check "down leaves no unit" "" $(systemctl list-units --no-legend 'luthier?*.s*') \
    $(find /run/systemd/system.control /run/systemd/transient -name 'luthier*' 2>/dev/null)
}

test_oci() {
  check "the guest has cgroup v2 alone" cgroup2 $(awk '/cgroup/ { print $3 }' /proc/mounts)
  must sh -c 'fallocate -l 2G /swap && chmod 600 /swap && mkswap /swap && swapon /swap'
  must luthier install server $FLAGS --swap-behavior=LimitedSwap
  # Without pods the scope ends with the agent, and the next agent starts it again.
  must systemctl restart luthier
  start_pods
  local scope=$(echo /sys/fs/cgroup/luthier-*.scope)
  check "the scope is delegated" yes $(systemctl show -P Delegate ${scope##*/})
  check "the pod is in the scope" "$scope/pods/pod*" $POD
  check "the container's weight follows its request" "* 59 *" $(cat /out/limits)
  check "the container has a cgroup namespace" 0::/ $(cat /out/cgroup)
  check "a limit cannot be raised inside" "*Read-only*" $(cat /out/raise)
  check "a Guaranteed pod has no swap, and no huge pages unasked" "0 0" $(cat /out/extras)
  check "the device filter denies the disk" "head:*not permitted" $(cat /out/device)
  must kubectl wait pods -l 'name!=limits' --timeout ${MAX_WAIT_SECONDS}s \
    --for 'jsonpath={.status.containerStatuses[0].state.terminated.reason}'
  check "a privileged container reads the disk" 0 $(cat /out/privileged)
  check "huge pages end at their limit" 4M $(cat /out/huge)
  check "an OOM kill ends the whole container" "OOMKilled 137" \
    $(field oom '{..terminated.reason} {..terminated.exitCode}') $(find /out -name survived)
  check "a Burstable pod uses its share of swap" "0 4???????" $(cat /out/swapped /out/swap)
  check "the groups above pods allow swap" "2????????? max" \
    $(cat $scope/pods/memory.swap.max $scope/pods/burstable/memory.swap.max)
  check "forks end at the pids limit" "*can't fork*" $(cat /out/fork)
  resize
  check "BestEffort pods have the least weight" 1 $(cat $scope/pods/besteffort/cpu.weight)
  check "the scope has the weight of the node's CPUs" 100 $(systemctl show -P CPUWeight ${scope##*/})
  check "hugepage limits survive daemon-reload" 0 $(cat $POD/*/*/hugetlb.2MB.max)

  local before=$(echo $(processes_in $POD))
  must systemctl restart luthier
  check "pods survive a restart" "$before" $(processes_in $POD)
  sed -i /^KillMode/d /etc/systemd/system/luthier.service
  systemctl daemon-reload
  must systemctl restart luthier
  check "pods survive a restart with the default KillMode" "$before" $(processes_in $POD)
  await 'kubectl exec limits -- cat /sys/fs/cgroup/memory.max >/out/resized'
  check "the adopted container has its new limit" 100663296 $(cat /out/resized)
  check "it was not started again" "Running 0" $(field limits '{.status.phase} {..restartCount}')
  down
}

# The server is in the root of a cgroup namespace and sees no systemd, as in a container.
test_nested() {
  local root=/sys/fs/cgroup/system.slice/nested.service
  must systemd-run --unit nested -p Delegate=yes -p KillSignal=KILL \
    /usr/bin/unshare --cgroup --mount --net sh -ec "
      mount -t tmpfs none /run; umount /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup
      ip link set lo up; ip link add eth0 type dummy; ip address add 192.0.2.1/24 dev eth0
      ip link set eth0 up; exec luthier server --data-dir $DATA $FLAGS"
  local pid=$(systemctl show -P MainPID nested)
  kubectl() { nsenter -t $pid -n /usr/bin/kubectl "$@"; }
  await "[ -e $KUBECONFIG ] && kubectl get serviceaccount default"
  start_pods name=limits
  check "pods stay inside the outer container" "$root/luthier-*" $POD
  check "its processes have moved to init" "*/nested.service/init" $(cat /proc/$pid/cgroup)
}

test_containerd() {
  cat >/test/containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "lab.test/busybox:1"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { SystemdCgroup = true }
END
  must systemd-run --unit containerd -p Type=notify -p Delegate=yes containerd -c /test/containerd.toml
  must ctr -n k8s.io images import /test/busybox.tar
  must luthier install server $FLAGS --container-runtime-endpoint=unix:///run/containerd/containerd.sock
  start_pods name=limits
  check "the pod's cgroup is a slice" "active" $(systemctl is-active ${POD##*/})
  resize
  must kubectl delete pod limits --timeout ${MAX_WAIT_SECONDS}s
  await "[ ! -e $POD ]"
  down
}

# add_machine NAME NETWORK: creates a machine at NETWORK.2, whose default gateway is this one.
add_machine() {
  /bin/ip netns add $1
  /bin/ip link add to-$1 up type veth peer name eth0 netns $1
  ip address add $2.1/24 dev to-$1
  printf '%s\n' "link set lo up" "link set eth0 up" "address add $2.2/24 dev eth0" \
    "route add default via $2.1" | /bin/ip -n $1 -batch -
}

# Each client gets the page of the other node by its Service's name, and reaches the API.
await_pages() {
  rm -f /out/vm /out/agent
  await '[ -s /out/vm ] && [ -s /out/agent ]'
  check "$1" "agent vm" $(cat /out/vm /out/agent)
}

# Joins the machine `agent` to the server, and runs web.yaml on both.
join_agent() {
  mkdir -p /agent/images
  cp /test/busybox.tar /agent/images
  must systemd-run --unit agent -p Delegate=yes /usr/bin/nsenter --net=/run/netns/agent \
    luthier agent --data-dir /agent --node-name agent --server https://192.0.2.1:6443 \
    --token "$(luthier token create --kubeconfig $KUBECONFIG)"
  await 'kubectl get node agent'
  { sed 's/NODE/vm/g; s/OTHER/agent/; s/PORT/30001/' /test/web.yaml; echo ---
    sed 's/NODE/agent/g; s/OTHER/vm/; s/PORT/30002/' /test/web.yaml; } >/test/both.yaml
  must kubectl create --validate=false -f /test/both.yaml
  await_pages "pods reach Services on the other node, DNS and the API"
}

# The server is behind firewalld. The agent and a stranger have network namespaces of their own.
test_firewalld() {
  add_machine agent 198.51.100
  add_machine stranger 203.0.113
  stranger() { /usr/bin/nsenter --net=/run/netns/stranger timeout 5 "$@" 2>/dev/null; }
  local sizes=/proc/sys/net/netfilter/nf_conntrack_max
  must systemctl start firewalld
  must firewall-cmd --permanent --add-port=6443/tcp
  must firewall-cmd --reload
  local zones=$(firewall-cmd --list-all-zones | md5sum) files=$(cat /etc/firewalld/zones/* | md5sum)
  local size=$(cat $sizes)

  must luthier install server $FLAGS
  join_agent
  check "node ports lead to both nodes" "vm agent" \
    $(stranger wget -qO- 192.0.2.1:30001) $(stranger wget -qO- 192.0.2.1:30002)
  check "the kubelet's port is closed to a stranger" closed \
    $(stranger nc 192.0.2.1 10250 -e true || echo closed)
  check "the kubelet's port is open to a node" open \
    $(/usr/bin/nsenter --net=/run/netns/agent nc 192.0.2.1 10250 -e true && echo open)
  check "the table of firewalld is not changed directly" "" \
    $(nft list table inet firewalld | grep 'chain luthier')
  check "conntrack's table has grown" 131072 $(cat $sizes)

  must firewall-cmd --reload
  await_pages "they do so again after a reload"
  check "the Node has no condition about the firewall" "" \
    $(kubectl get node vm -o 'jsonpath={.status.conditions[*].type}' | grep -o Firewall)

  systemctl stop agent
  must /usr/bin/nsenter --net=/run/netns/agent luthier down --data-dir /agent
  down
  check "down restores the zones" "$zones" "$(firewall-cmd --list-all-zones | md5sum)"
  check "the permanent zones are untouched" "$files" "$(cat /etc/firewalld/zones/* | md5sum)"
  check "down restores the size of conntrack's table" $size $(cat $sizes)
}

# The commands run in this service's cgroup, which is root's like that of a login session.
test_rootless() {
  local DATA=/home/dev/.local/share/luthier
  local top=/sys/fs/cgroup/user.slice/user-1000.slice/user@1000.service
  export KUBECONFIG=$DATA/kubeconfig
  as_user() {
    /usr/bin/setpriv --reuid 1000 --regid 1000 --clear-groups \
      env -i PATH=/usr/bin:/bin HOME=/home/dev XDG_RUNTIME_DIR=/run/user/1000 "$@"
  }
  mkdir -p $DATA/images
  cp /test/busybox.tar $DATA/images
  chown -R dev:dev /home/dev /out
  modprobe -a overlay veth bridge nf_tables
  must systemctl start user@1000.service
  await '[ -S /run/user/1000/systemd/private ]'
  check "the doctor finds a delegated cgroup" "" $(as_user luthier doctor | grep '^delegation')

  must as_user luthier install server --user $FLAGS
  start_pods 'name in (limits,oom)'
  check "the pod is in the user's cgroup" "$top/luthier-*" $POD
  check "a limit cannot be raised inside" "*Read-only*" $(cat /out/raise)
  await "field oom {..terminated.reason} | grep -q ."
  check "an OOM kill ends the whole container" "OOMKilled 137" \
    $(field oom '{..terminated.reason} {..terminated.exitCode}') $(find /out -name survived)

  local before=$(echo $(processes_in $POD))
  sed -i /^KillMode/d /home/dev/.config/systemd/user/luthier.service
  as_user systemctl --user daemon-reload
  must as_user systemctl --user restart luthier
  check "pods survive a restart with the default KillMode" "$before" $(processes_in $POD)

  must as_user systemctl --user stop luthier
  as_user systemctl --user daemon-reload
  check "limits survive a reload without the service" "50000 100000 59 67108864 40" $(limits_of $POD)
  as_user luthier server --data-dir $DATA $FLAGS >/out/server 2>&1 &
  await 'grep -q "is ready" /out/server'
  check "a server outside the user's systemd moves into it" "*/user@1000.service/*.scope" \
    $(cat /proc/$(cat $DATA/lock)/cgroup)
  await 'kubectl exec limits -- cat /sys/fs/cgroup/memory.max >/out/adopted'
  check "it adopts the pod with its limit" "67108864 $before" $(cat /out/adopted) $(processes_in $POD)

  # The end of the last session stops the user's systemd, and the next login starts it.
  must systemctl stop user@1000.service
  check "a logout leaves no process" "" $(ps -o args | grep -E '^(luthier|sleep 1000)')
  must systemctl start user@1000.service
  await 'as_user systemctl --user --quiet is-active luthier'
  must kubectl delete pod limits --timeout ${MAX_WAIT_SECONDS}s
  rm /out/started /out/limits
  start_pods name=limits

  must as_user luthier uninstall --user --remove-data
  check "uninstall leaves no cgroup" "" $(find $top -name 'luthier-*')
  check "uninstall leaves no process" "" $(ps -o args | grep -E '^(luthier|sleep 1000)')
  check "uninstall leaves no data" "" $(find /home/dev/.local -type f)
}

# The mesh's own tests, with the kernel's WireGuard beside the userspace one, and alone.
test_wireguard() {
  must modprobe -a tun wireguard
  local tests="$(wireguard-tests --list kernel:: | sed -n 's/: test$//p')" name
  must test -n "$tests"
  for name in $tests; do
    wireguard-tests --exact $name --nocapture >/out/log 2>&1
    check "${name##*:}" "0 0" $? $(grep -c SKIPPED /out/log)
    cat /out/log
  done
}

# A server and an agent, which both find the kernel's WireGuard.
test_mesh() {
  add_machine agent 198.51.100
  must luthier install server $FLAGS --flannel-backend=wireguard-native
  join_agent
  check "the interfaces are the kernel's" 2 $(/bin/ip -oneline link show type wireguard | grep -c lw)
  await "luthier status --data-dir $DATA | grep -q '2 direct'"

  must systemctl stop agent
  await_pages "pods talk while the agent is stopped"
  must systemctl restart luthier
  await_pages "they do so after a restart of the server"

  must /usr/bin/nsenter --net=/run/netns/agent luthier down --data-dir /agent
  down
  check "down leaves no interface or table" "" $(/bin/ip link show type wireguard) \
    $(nft list tables | grep luthier)
}

test_shutdown() {
  must luthier install server $FLAGS --shutdown-grace-period=60s
  start_pods name=limits
  await 'systemd-inhibit --list | grep -qi luthier'
  # The pod lingers after SIGTERM while this file exists.
  touch /out/linger
  must systemctl poweroff
  await '[ -e /out/terminated ]'
  check "pods are stopped while logind delays the shutdown" "" $(systemctl list-jobs | grep poweroff)
}

ip link add eth0 type dummy
ip address add 192.0.2.1/24 dev eth0
ip link set eth0 up
ip route add default dev eth0
touch /etc/resolv.conf
for group; do
  rm -rf $DATA /out
  mkdir -p $DATA/images /out
  cp /test/busybox.tar $DATA/images
  (test_$group; report "finished $group")
  systemctl stop luthier nested agent 2>/dev/null
  luthier down --data-dir $DATA >/dev/null
  systemctl stop containerd firewalld 2>/dev/null
  /bin/ip link delete to-agent 2>/dev/null
  /bin/ip -all netns delete
  rm -rf /agent
done
poweroff -f
