#!/bin/bash
# Boots the hosts of a lab (see lab.py), and destroys them when standard input closes.
# Usage, in new mount and network namespaces: lab.sh IMAGE FOLDER STATE HOST...
set -eu
export image=$1 folder=$2
state=$3
shift 3

# Without a systemd outside, nothing else gives each container a cgroup of its own.
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    export cgroups=/sys/fs/cgroup/kessai-lab-$$
else
    export cgroups="/sys/fs/cgroup/systemd/kessai-lab-$$ /sys/fs/cgroup/unified/kessai-lab-$$"
fi
trap 'find $cgroups -depth -type d -delete' EXIT

prepare_operator() {
    mount -t tmpfs -o mode=755 lab /run
    mkdir -p /run/lab/image "$folder/state/tools"
    mount --bind -o ro "$image" /run/lab/image
    mount --bind "$state/tools" "$folder/state/tools"
    mount --rbind "$folder/state" "$state"
    mount --bind "$folder/hosts" /etc/hosts
    mount --bind "$folder/ssh_config" /etc/ssh/ssh_config
    ip link set lo up
    ip link add br0 up type bridge
    ip address add 198.18.77.1/24 dev br0
}

prepare_host() {
    local name=$1 address top=/run/lab/hosts/$1
    address=$(awk -v name="$name" '$2 == name {print $1}' /etc/hosts)
    ip netns add "$name"
    ip link add "to-${address##*.}" up master br0 type veth peer name eth0 netns "$name"
    ip -n "$name" address add "$address/24" dev eth0
    ip -n "$name" link set eth0 up
    ip -n "$name" link set lo up
    mkdir -p "$top"/{upper,work,root}
    mount -t overlay -o "lowerdir=/run/lab/image,upperdir=$top/upper,workdir=$top/work" lab "$top/root"
    echo "$name" >"$top/root/etc/hostname"
    # As on an installed Debian, a host's own name resolves to a loopback address.
    sed "s/^$address /127.0.1.1 /" /etc/hosts >"$top/root/etc/hosts"
    install -m 644 "$folder/user_key.pub" "$top/root/etc/ssh/authorized_keys"
    install -m 600 "$folder/host_key" "$top/root/etc/ssh/host_key"
}

boot() {
    local status=133 # what systemd-nspawn returns for a reboot
    while [ $status = 133 ]; do
        (
            for tree in $cgroups; do
                mkdir -p "$tree/$1-$BASHPID"
                echo 0 >"$tree/$1-$BASHPID/cgroup.procs"
            done
            exec systemd-nspawn --boot --directory "/run/lab/hosts/$1/root" --machine "$1" \
                --register=no --keep-unit --resolv-conf=off --link-journal=no --console=read-only \
                --capability=CAP_NET_ADMIN --network-namespace-path="/run/netns/$1"
        )
        status=$?
    done >"$folder/$1.log" 2>&1 </dev/null
}
export -f boot

prepare_operator
for name; do prepare_host "$name"; done
# When process 1 of this PID namespace exits, the kernel kills every host.
unshare --pid --fork --kill-child --mount-proc \
    bash -c 'for name; do boot "$name" & done; echo started; read -r || true' hosts "$@"
