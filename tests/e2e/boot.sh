#!/bin/sh
# boot.sh NAME FOLDER KUBELET_OPTION…: the first process of a node, in the node's own namespaces. FOLDER/etc has its configuration.
set -eu
name=$1
folder=$2
shift 2
hostname "$name"

# One disk for images, pods and peerd's cache, whose free space does not depend on the host's. The file is sparse. The default cache fits on it,
# and that of the production values does not.
truncate --size 14G "$folder/disk.img"
mkfs.ext4 -q -m 0 -O ^has_journal "$folder/disk.img"
mount -t tmpfs tmpfs /run
mkdir /run/disk
mount -o loop,nobarrier "$folder/disk.img" /run/disk
rm "$folder/disk.img"
cd /run/disk

# The node can read the host's files, but it changes none, and does not see the host's own containerd, kubelet or peerd.
for path in etc opt var; do
    mkdir -p "changes/$path" "work/$path"
    mount -t overlay -o "lowerdir=/$path,upperdir=$PWD/changes/$path,workdir=$PWD/work/$path" overlay "/$path"
done
for path in etc/cni etc/containerd etc/docker var/lib/containerd var/lib/kubelet var/lib/peerd var/log; do
    mkdir -p "$path" "/$path"
    mount --bind "$path" "/$path"
done
cp --recursive --remove-destination "$folder/etc" /

# The kubelet would set these for the whole kernel, unless it finds the values that it wants.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp --tmpdir=/run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

containerd --log-level warn &
timeout 60 sh -c 'until [ -S /run/containerd/containerd.sock ]; do sleep 0.1; done'
for archive in "$folder"/*.tar; do
    [ ! -e "$archive" ] || ctr --namespace k8s.io images import "$archive"
done
kubelet --config /etc/kubelet.json "$@" &
# This also reaps the node's orphans.
wait $!
