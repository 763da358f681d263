#!/busybox sh
# The first process of a virtual machine. Its root is the host's, read-only, with the test's folder at /mnt.
# It runs the commands that come over the second serial port. The kernel's command line sets $number.
set -e
while read -r module; do /busybox insmod "/$module"; done </modules
# Mount the host's root and the test's folder over 9p, and then switch to that root.
options=trans=virtio,version=9p2000.L,msize=262144
/busybox mount -t 9p -o "$options,ro,cache=loose" host /host
/busybox mount -t 9p -o "$options" folder /host/mnt
/busybox mount -t proc proc /host/proc
/busybox mount -t sysfs sysfs /host/sys
/busybox mount -t devtmpfs devtmpfs /host/dev
/busybox mount -t tmpfs tmpfs /host/run
/busybox mkdir -m 1777 /host/dev/shm
/busybox hostname "machine$number"
export PATH=/usr/sbin:/usr/bin
exec /busybox switch_root /host /bin/bash -c \
  'exec </dev/ttyS1; stty raw -echo; : >/mnt/booted; while read -r line; do eval "$line" </dev/null; done'
