#!/bin/sh
# The first program of the emulated machine. It loads modules. The kernel's command line says what it does
# then:
# - With `halfmoon.address`, it makes a Soft-RoCE device with this address, and starts the system on the disk.
# - With `halfmoon.script`, it mounts the host's files as the root folder. Changes to them stay in memory. It
#   runs the script, and prints the exit status.
export PATH=/bin:/sbin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
ln -s /proc/self/fd /dev/fd
mkdir -p /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
mount -t tmpfs shm /dev/shm
mount -t tmpfs run /run
for module in virtio_pci crc32_generic crc32c_generic virtio_rng virtio_blk virtio_net 9pnet_virtio 9p overlay \
    ext4 veth ib_uverbs rdma_rxe; do
    modprobe "$module" || echo "no module $module"
done
ip link set lo up
script=
address=
for word in $(cat /proc/cmdline); do
    case $word in
        halfmoon.script=*) script=${word#*=} ;;
        halfmoon.address=*) address=${word#*=} ;;
    esac
done

if [ "$address" ]; then
    mount -t ext4 /dev/vda /newroot
    ip address add "$address/24" dev eth0
    ip link set eth0 up
    # The link also gets an IPv6 link-local address. The kernel needs time for duplicate address detection.
    sleep 2
    chroot /newroot rdma link add rxe0 type rxe netdev eth0
    for folder in proc sys dev run; do
        mount -o move "/$folder" "/newroot/$folder"
    done
    exec switch_root /newroot /sbin/init
fi

files=trans=virtio,version=9p2000.L,msize=512000
mount -t 9p -o "$files,cache=loose,ro" host /lower
mount -t tmpfs changes /upper
mkdir -p /upper/files /upper/work
mount -t overlay -o lowerdir=/lower,upperdir=/upper/files,workdir=/upper/work root /newroot
mount -t 9p -o "$files" share /newroot/mnt
mount -t ext4 /dev/vda /newroot/srv
for folder in proc sys dev run; do
    mount -o rbind "/$folder" "/newroot/$folder" || mount -o bind "/$folder" "/newroot/$folder"
done
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    chroot /newroot /bin/bash -c "ulimit -l unlimited; cd /srv; exec /bin/bash $script"
echo "halfmoon-status=$?"
poweroff -f
